// Package testenv is the shared set-up of all test binaries, and does nothing in other programs. It
// keeps tests, and the processes that they start, away from the cloud metadata service, and
// independent of the host's memory.
//
// Go has no hook for all test binaries, so this package is imported by the code that needs it: the
// cloud drivers, and the packages that tests use to start brokers.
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
		if os.Getenv("TEST_MALACHI_CONTAINER") == "" {
			_ = os.Setenv("TEST_MALACHI_CONTAINER", "2GiB")
		}
	}
}
