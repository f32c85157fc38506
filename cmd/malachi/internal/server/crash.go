package server

import (
	"fmt"
	"os"
	"runtime/debug"
)

// abortOnCrash makes a panic, a fatal runtime error or SIGQUIT end the process with SIGABRT. Go's
// default is exit code 2, which a supervisor cannot tell from an invalid configuration.
//
// The broker's memory holds records and keys, so it dumps core only with GOTRACEBACK=crash.
func abortOnCrash() error {
	if os.Getenv("GOTRACEBACK") != "crash" {
		if err := disableCoreDumps(); err != nil {
			return fmt.Errorf("disable core dumps: %w", err)
		}
	}
	debug.SetTraceback("crash")
	return nil
}
