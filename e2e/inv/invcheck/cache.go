package main

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Go caches only tests that pass, so detections have their own cache, which works in the same way.
// An entry lists the files and variables that the test examined, after a hash of them and the code.
const cacheDir = ".cache/mutations"

// hashBuilds compiles packages and their tests without linking them. It returns a hash of all the
// code of each program by its directory. That of a test binary has the suffix ".test".
func (r *runner) hashBuilds(module string, args ...string) (map[string]string, error) {
	const format = "{{.ImportPath}}\t{{.BuildID}}{{if eq .Name `main`}}{{range .Deps}}\t{{.}}{{end}}{{end}}"
	list := exec.Command("go", append([]string{"list", "-export", "-deps", "-f", format}, args...)...)
	list.Dir, list.Env, list.Stderr = module, append(os.Environ(), r.flags), os.Stderr
	out, err := list.Output()
	if err != nil {
		return nil, fmt.Errorf("compile with the switches: %w", err)
	}
	fields := map[string][]string{}
	for line := range strings.SplitSeq(strings.TrimSuffix(string(out), "\n"), "\n") {
		f := strings.Split(line, "\t")
		fields[f[0]] = f[1:]
	}
	hashes := map[string]string{}
	for pkg, f := range fields {
		h := sha256.New()
		for _, part := range append(f[1:], pkg) {
			fmt.Fprintln(h, fields[part][0])
		}
		hashes["./"+strings.TrimPrefix(pkg, modulePrefix)] = fmt.Sprintf("%x", h.Sum(nil))
	}
	return hashes, nil
}

// readInputs returns the lines of a test's -test.testlogfile, without files outside the repository.
func readInputs(log, pkg string) ([]string, error) {
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	text, err := os.ReadFile(log)
	if err != nil {
		return nil, err
	}
	inputs := []string{"getenv GODEBUG"} // the Makefile adds the versions of all tools to it
	dir := filepath.Join(root, pkg)
	for line := range strings.SplitSeq(string(text), "\n") {
		switch op, name, _ := strings.Cut(line, " "); op {
		case "getenv":
			inputs = append(inputs, line)
		case "chdir":
			dir = name
		case "open", "stat":
			if !filepath.IsAbs(name) {
				name = filepath.Join(dir, name)
			}
			if name, ok := strings.CutPrefix(name, root+"/"); ok {
				inputs = append(inputs, op+" "+name)
			}
		}
	}
	slices.Sort(inputs)
	return slices.Compact(inputs), nil
}

// formatEntry returns the cache entry of m for the current state of the inputs.
func (r *runner) formatEntry(m mutation, inputs []string) string {
	h := sha256.New()
	fmt.Fprintln(h, r.builds[checkerPackage], r.builds[m.pkg+".test"])
	for _, input := range inputs {
		op, name, _ := strings.Cut(input, " ")
		if op == "getenv" {
			fmt.Fprintln(h, os.Getenv(name))
			continue
		}
		text, err := os.ReadFile(name)
		fmt.Fprintln(h, sha256.Sum256(text), err)
		if op == "open" {
			entries, _ := os.ReadDir(name) // a file has none
			fmt.Fprintln(h, entries)
		}
	}
	return fmt.Sprintf("%x\n%s", h.Sum(nil), strings.Join(inputs, "\n"))
}

func (m mutation) entryPath() string { return filepath.Join(cacheDir, m.pkg, m.test, m.name) }

// isCached reports whether m was detected with the same code and inputs.
func (r *runner) isCached(m mutation) bool {
	entry, err := os.ReadFile(m.entryPath())
	return err == nil && string(entry) == r.formatEntry(m, strings.Split(string(entry), "\n")[1:])
}
