// Command site prepares the sources of the documentation site for mdBook, and fails if a link is
// broken. `make docs` runs it in the repository's root.
//
// The manual links to examples and other files of the repository. The site therefore keeps the
// repository's layout, and has every file that can be reached from the README.
package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// manualIndex lists the pages in the order of the site's navigation.
const manualIndex = "docs/README.md"

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: site DIRECTORY")
		os.Exit(2)
	}
	if err := writeSources(context.Background(), os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func writeSources(ctx context.Context, dir string) error {
	tracked, err := listTracked(ctx, ".")
	if err != nil {
		return err
	}
	files, err := collect(os.DirFS("."), tracked)
	if err != nil {
		return err
	}
	files["SUMMARY.md"] = navigation(files)
	for name, content := range files {
		target := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(target), 0o750); err != nil {
			return err
		}
		if err := os.WriteFile(target, []byte(content), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// listTracked returns the files that git tracks. Other files in a clone can hold secrets. In a
// source archive, it returns the files that git would not ignore.
func listTracked(ctx context.Context, root string) (_ []string, err error) {
	list := exec.CommandContext(ctx, "git", "-C", root, "ls-files", "-z")
	if _, missing := os.Stat(filepath.Join(root, ".git")); missing != nil {
		var empty string
		if empty, err = os.MkdirTemp("", "site-"); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(empty)) }()
		if err := exec.CommandContext(ctx, "git", "init", "--quiet", "--bare", empty).Run(); err != nil {
			return nil, fmt.Errorf("create an empty git repository: %w", err)
		}
		list.Args = append(list.Args, "--others", "--exclude-standard")
		list.Env = append(os.Environ(), "GIT_DIR="+empty, "GIT_WORK_TREE=.")
	}
	out, err := list.Output()
	if err != nil {
		return nil, fmt.Errorf("list the source files with git: %w", err)
	}
	return strings.Split(string(out), "\x00"), nil
}

// navigation returns mdBook's table of contents: the manual's index, and then all other pages,
// because mdBook renders only the pages that it lists.
func navigation(files map[string]string) string {
	var out strings.Builder
	fmt.Fprintf(&out, "[Malachi](README.md)\n[Manual](%s)\n", manualIndex)
	for line := range strings.Lines(files[manualIndex]) {
		if group, isHeading := strings.CutPrefix(line, "## "); isHeading {
			fmt.Fprintf(&out, "\n# %s\n", group)
		} else if strings.HasPrefix(line, "- [") {
			title, rest, _ := strings.Cut(line, "](")
			page, _, _ := strings.Cut(rest, ")")
			fmt.Fprintf(&out, "%s](%s)\n", title, path.Join(path.Dir(manualIndex), page))
		}
	}
	out.WriteString("- [Other files]()\n")
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if isPage(name) && !strings.Contains(out.String(), "("+name+")") {
			fmt.Fprintf(&out, "  - [%s](%s)\n", strings.TrimSuffix(name, "/README.md"), name)
		}
	}
	return out.String()
}
