package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

const (
	patchName     = "testdata/switches.patch"
	mutatePackage = "github.com/malachilog/malachi/e2e/inv/mutate"
)

var (
	switches = regexp.MustCompile(`mutate\.On\("([^"]+)"\)`)
	patched  = regexp.MustCompile(`(?m)^\+\+\+ b/(.+)$`)
	clause   = regexp.MustCompile(`(?m)^package \w+$`)
)

// findFiles returns the hand-written files under root whose path ends in suffix. It skips the trees
// without Go code, in which builds delete directories concurrently.
func findFiles(root, suffix string) (paths []string, err error) {
	err = filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.IsDir() && path != root && (d.Name() == "node_modules" || d.Name() == "gen" ||
			d.Name()[0] == '.' || path == filepath.Join(root, "sdk") || path == filepath.Join(root, "console")) {
			return filepath.SkipDir
		}
		if err == nil && strings.HasSuffix(filepath.ToSlash(path), suffix) {
			paths = append(paths, path)
		}
		return err
	})
	return paths, err
}

// checkSwitchesListed verifies that the patches and mutations.txt name the same switches.
func checkSwitchesListed(root string) error {
	all, err := readMutations()
	if err != nil {
		return err
	}
	paths, err := findFiles(root, patchName)
	if err != nil {
		return err
	}
	known := map[string]bool{}
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		for _, m := range append(switches.FindAllStringSubmatch(string(text), -1),
			named.FindAllStringSubmatch(string(text), -1)...) {
			known[m[1]] = true
		}
	}
	var errs []error
	for _, m := range all {
		if !known[m.name] {
			errs = append(errs, fmt.Errorf("%s names %s, which no %s has", mutations, m.name, patchName))
		}
		delete(known, m.name)
	}
	for name := range known {
		if !slices.ContainsFunc(all, func(m mutation) bool { return m.name == name }) {
			errs = append(errs, fmt.Errorf("%s is not in %s", name, mutations))
		}
	}
	return errors.Join(errs...)
}

// named matches the switches of package replication, which are in a table.
var named = regexp.MustCompile(`(?m)^\+\t+rule\w+: +"([^"]+)",$`)

// applyPatches applies the patches of the tree at root to copies in dir. It returns the patched
// sources by relative path.
func applyPatches(root, dir string) (map[string]string, error) {
	patches, err := findFiles(root, patchName)
	if err != nil {
		return nil, err
	}
	sources := map[string]string{}
	for _, patch := range patches {
		text, err := os.ReadFile(patch)
		if err != nil {
			return nil, err
		}
		for _, m := range patched.FindAllStringSubmatch(string(text), -1) {
			sources[m[1]] = ""
		}
	}
	for path := range sources {
		text, err := os.ReadFile(filepath.Join(root, path))
		if err := errors.Join(err, writeFile(filepath.Join(dir, path), text)); err != nil {
			return nil, err
		}
	}
	if _, err := runIn(dir, "git", append([]string{"apply", "--whitespace=nowarn"}, patches...)...); err != nil {
		return nil, err
	}
	for path := range sources {
		text, err := os.ReadFile(filepath.Join(dir, path))
		if err != nil {
			return nil, err
		}
		sources[path] = string(text)
	}
	return sources, nil
}

// writeOverlay writes the code with all switches into dir, and returns the file for `go build
// -overlay`.
func writeOverlay(dir string) (string, error) {
	root, err := os.Getwd()
	if err != nil {
		return "", err
	}
	sources, err := applyPatches(root, dir)
	if err != nil {
		return "", fmt.Errorf("the patches are stale; run `make mutation-patches`: %w", err)
	}
	replace := map[string]string{}
	for path, source := range sources {
		// The import shares the line of the package clause, to preserve line numbers.
		source = clause.ReplaceAllString(source, `$0; import "`+mutatePackage+`"`)
		if err := writeFile(filepath.Join(dir, path), []byte(source)); err != nil {
			return "", err
		}
		replace[filepath.Join(root, path)] = filepath.Join(dir, path)
	}
	text, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, writeFile(path, text)
}

func writeFile(path string, text []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, text, 0o644)
}
