package main

import (
	"runtime/debug"
	"testing"
)

func TestVersionOfModuleBuilds(t *testing.T) {
	for noted, want := range map[string]string{
		"v1.2.3": "v1.2.3", "v0.0.0-20260101000000-0123456789ab+dirty": "v0.0.0-20260101000000-0123456789ab+dirty",
		"(devel)": "devel", "": "devel",
	} {
		if got := moduleVersion(&debug.BuildInfo{Main: debug.Module{Version: noted}}); got != want {
			t.Errorf("of %q: %q, want %q", noted, got, want)
		}
	}
}
