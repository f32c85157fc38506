// Package version reports the version of this build. The file VERSION is the only source of the
// number: the Makefile and tools/release read it too.
package version

import (
	_ "embed"
	"regexp"
	"runtime/debug"
	"strings"
)

//go:embed VERSION
var number string

// commit is set with -ldflags by builds that turn off the go command's VCS stamping. It has the
// form of `git describe --always --dirty`.
var commit string

// pseudoVersion matches the commit at the end of a Go pseudo-version.
var pseudoVersion = regexp.MustCompile(`[.-]\d{14}-([0-9a-f]{12}(?:\+dirty)?)$`)

// Number returns the version number, such as "0.3.0" or "0.4.0-dev".
func Number() string { return strings.TrimSpace(number) }

// WithCommit returns the version number with the commit as build metadata, such as
// "0.4.0-dev+0123456789ab", or only the number if the commit is unknown. Call it only in this
// module's programs: in another module's program, the go command records that module's commit.
func WithCommit() string {
	var module string
	if info, ok := debug.ReadBuildInfo(); ok {
		module = info.Main.Version
	}
	return Number() + buildMetadata(commit, module)
}

// buildMetadata formats the commit that the linker set, or else the one in the module's version.
func buildMetadata(commit, module string) string {
	if m := pseudoVersion.FindStringSubmatch(module); commit == "" && m != nil {
		commit = m[1]
	}
	if commit == "" {
		return ""
	}
	return "+" + strings.NewReplacer("-", ".", "+", ".").Replace(commit)
}
