// Package sdk tests the Go SDK against a real broker. These tests cannot live in package client,
// because `go mod tidy` downloads the test dependencies of every imported package.
package sdk

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
