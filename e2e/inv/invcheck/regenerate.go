package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// regeneratePatches ports all switches to the working tree. Its base is the last commit that
// changed a patch. A switch that cannot be ported is left out and reported.
func regeneratePatches(scratch string) error {
	if _, err := runIn(".", "git", "diff", "--quiet", "HEAD", "--", "*"+patchName); err != nil {
		return fmt.Errorf("commit or revert your changes to %s first: %w", patchName, err)
	}
	base, err := runIn(".", "git", "log", "-1", "--format=%H", "--diff-filter=AM", "--", "*"+patchName)
	if err != nil {
		return err
	}
	oldTree := filepath.Join(scratch, "old")
	if _, err := runIn(".", "sh", "-c", `mkdir "$1" && git archive "$0" | tar -xC "$1"`,
		strings.TrimSpace(base), oldTree); err != nil {
		return err
	}
	mutatedFiles, err := applyPatches(oldTree, filepath.Join(scratch, "mutated"))
	if err != nil {
		return err
	}
	candidates, err := readDeclarations()
	if err != nil {
		return err
	}
	edits := map[string][]textEdit{}
	var failures []error
	for path, mutatedSource := range mutatedFiles {
		oldSource, err := os.ReadFile(filepath.Join(oldTree, path))
		if err != nil {
			return err
		}
		mutated := splitDeclarations(path, mutatedSource)
		original := splitDeclarations(path, string(oldSource))
		if len(mutated) != len(original) {
			failures = append(failures, fmt.Errorf("%s: a patch must not add top-level declarations", path))
			continue
		}
		for i, old := range original {
			if old.text() == mutated[i].text() {
				continue
			}
			current, found := findSuccessor(old, candidates)
			if ported, ok := portSwitches(old, mutated[i], current); found && ok {
				edits[current.path] = append(edits[current.path], ported...)
			} else {
				failures = append(failures, fmt.Errorf("%s: add these switches again by hand:\n%s",
					path, mutated[i].text()))
			}
		}
	}
	if err := writePatches(edits); err != nil {
		return err
	}
	return errors.Join(failures...)
}

// readDeclarations returns the declarations of all non-test Go files in the working tree.
func readDeclarations() ([]declaration, error) {
	paths, err := findFiles(".", ".go")
	if err != nil {
		return nil, err
	}
	var out []declaration
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		source, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		out = append(out, splitDeclarations(path, string(source))...)
	}
	return out, nil
}

// writePatches replaces all patches with one for each package that has edits.
func writePatches(edits map[string][]textEdit) error {
	patches := map[string][]byte{}
	for _, path := range slices.Sorted(maps.Keys(edits)) {
		source, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		diff := exec.Command("diff", "-U2", "-L", "a/"+path, "-L", "b/"+path, path, "-")
		diff.Stdin = strings.NewReader(applyEdits(string(source), edits[path]))
		hunks, err := diff.Output()
		if err != nil && len(hunks) == 0 { // diff also exits with 1 if the files differ
			return fmt.Errorf("diff %s: %w", path, err)
		}
		patch := filepath.Join(filepath.Dir(path), patchName)
		patches[patch] = append(patches[patch], hunks...)
	}
	outdated, err := findFiles(".", patchName)
	for _, path := range outdated {
		err = errors.Join(err, os.Remove(path))
	}
	for path, text := range patches {
		err = errors.Join(err, writeFile(path, text))
	}
	return err
}

// runIn runs a command in dir and returns its output. Git does not look for a repository above dir.
func runIn(dir, name string, args ...string) (string, error) {
	cmd := exec.Command(name, args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "GIT_CEILING_DIRECTORIES="+filepath.Dir(dir))
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s", name, args[0], err, out)
	}
	return string(out), nil
}
