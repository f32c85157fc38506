// Package testenv is the shared set-up of all test binaries, and does nothing in other programs. It
// keeps tests, and the processes that they start, away from the cloud metadata service, and
// independent of the host's memory.
//
// Go has no hook for all test binaries, so e2e/arch checks that this package is part of each one
// that can use a cloud driver or start a broker.
package testenv

import (
	"os"
	"testing"
)

func init() {
	if testing.Testing() {
		_ = os.Setenv("AWS_EC2_METADATA_DISABLED", "true") // fails only for an invalid name
		// Azure's chain is reduced to one credential, which sends nothing without a tenant.
		_ = os.Setenv("AZURE_TOKEN_CREDENTIALS", "EnvironmentCredential")
		_ = os.Unsetenv("AZURE_TENANT_ID")
		// Google's libraries have no such switch. Nothing can listen on port 0.
		if os.Getenv("GCE_METADATA_HOST") == "" {
			_ = os.Setenv("GCE_METADATA_HOST", "127.0.0.1:0")
		}
		_ = os.Setenv("TEST_MALACHI_EXIT_ON_PANIC", "1")
		if os.Getenv("TEST_MALACHI_CONTAINER") == "" {
			_ = os.Setenv("TEST_MALACHI_CONTAINER", "2GiB")
		}
	}
}
