package arch

import (
	"fmt"
	"go/scanner"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// maxPackageLines limits the non-test code of a package. Comments and blank lines do not count.
const maxPackageLines = 2500

// sizeExceptions are the packages that may exceed the limit, each with its reason.
var sizeExceptions = map[string]string{
	"client":                         "the public SDK, whose single import path is part of the released API",
	"cmd/malachi/internal/records":   "the commands that read and write records share their formats and flags",
	"services/fetch":                 "forward, backward and range reads share the handling of segments, gaps and the key index",
	"services/controlplane":          "routing, reconciliation and shard splits all work on the same local Raft replicas",
	"services/controlplane/metadata": "one state machine, whose commands, codec and snapshots share private state",
	"services/controlplane/root":     "one state machine, like that of a metadata shard",
	"services/admin":                 "one RPC service, whose handlers share paging and the conversion of messages",
	"cmd/malachi/internal/admin":     "the commands of that service, which share their tables and prompts",
	"services/tier/restore":          "a restore and a cluster recovery plan from the same manifests and objects",
}

// countCodeLines returns the number of lines that hold at least one token.
func countCodeLines(src []byte) int {
	file := token.NewFileSet().AddFile("", -1, len(src))
	var s scanner.Scanner
	s.Init(file, src, nil, 0)
	lines := map[int]bool{}
	for pos, tok, text := s.Scan(); tok != token.EOF; pos, tok, text = s.Scan() {
		for i := range strings.Count(strings.TrimSpace(text), "\n") + 1 { // a raw string can span lines
			lines[file.Line(pos)+i] = true
		}
	}
	return len(lines)
}

// findSizeViolations reports oversized packages, and exceptions that are no longer needed.
func findSizeViolations(sizes map[string]int, exceptions map[string]string) (out []string) {
	for path, n := range sizes {
		if n > maxPackageLines && exceptions[path] == "" {
			out = append(out, fmt.Sprintf("%s has %d lines of code, the limit is %d: split it",
				path, n, maxPackageLines))
		}
	}
	for path := range exceptions {
		if sizes[path] <= maxPackageLines {
			out = append(out, path+" is within the limit: remove its exception")
		}
	}
	slices.Sort(out)
	return out
}

func TestPackagesStayWithinSizeLimit(t *testing.T) {
	sizes := map[string]int{}
	for _, p := range load(t) {
		path := strings.TrimPrefix(p.ImportPath, module+"/")
		if strings.HasPrefix(path, "gen/") {
			continue
		}
		for _, name := range p.GoFiles {
			src, err := os.ReadFile(filepath.Join(p.Dir, name))
			if err != nil {
				t.Fatal(err)
			}
			sizes[path] += countCodeLines(src)
		}
	}
	for _, v := range findSizeViolations(sizes, sizeExceptions) {
		t.Error(v)
	}
}

func TestSizeCheckIgnoresCommentsAndBlankLines(t *testing.T) {
	const src = "// doc\npackage p\n\n/* a\nb */\nvar s = `\n// text\n` // trailing\n"
	if got := countCodeLines([]byte(src)); got != 4 {
		t.Errorf("counted %d lines, want 4", got)
	}
}

func TestSizeCheckReportsOversizedPackagesAndStaleExceptions(t *testing.T) {
	sizes := map[string]int{"fits": maxPackageLines, "large": maxPackageLines + 1, "excused": 9000, "shrunk": 1}
	var got []string
	for _, v := range findSizeViolations(sizes, map[string]string{"excused": "x", "shrunk": "x", "deleted": "x"}) {
		got = append(got, strings.Fields(v)[0])
	}
	if want := []string{"deleted", "large", "shrunk"}; !slices.Equal(got, want) {
		t.Errorf("reported %v, want %v", got, want)
	}
}
