package main

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"strings"
)

var (
	// relativeLink matches a link's file and its anchor. Either can be empty.
	relativeLink = regexp.MustCompile(`\]\(([^():\s#]*)(#[^()\s]*)?\)`)
	codeBlock    = regexp.MustCompile("(?s)```.*?```")
	// notInAnchor matches what a heading loses when it becomes an anchor.
	notInAnchor = regexp.MustCompile(`^#+ |[^\w -]`)
)

func isPage(name string) bool { return strings.HasSuffix(name, ".md") }

// siteName returns a file's name in the site. The site is built inside the module, where a copy of
// a Go file would become a package of ./... unless it has another suffix.
func siteName(name string) string {
	if strings.HasSuffix(name, ".go") {
		return name + ".txt"
	}
	return name
}

// collector follows the links of a repository's pages.
type collector struct {
	repository fs.FS
	tracked    []string
	files      map[string]string // the site's sources, by path
	broken     []error
}

// collect returns the README and every file that it leads to. The error names all broken links.
func collect(repository fs.FS, tracked []string) (map[string]string, error) {
	c := collector{repository: repository, tracked: tracked, files: map[string]string{}}
	if err := c.add("README.md"); err != nil {
		return nil, err
	}
	return c.files, errors.Join(c.broken...)
}

func (c *collector) add(name string) error {
	if _, isAdded := c.files[siteName(name)]; isAdded {
		return nil
	}
	content, err := fs.ReadFile(c.repository, name)
	if err != nil {
		return err
	}
	c.addContent(siteName(name), string(content))
	return nil
}

func (c *collector) addContent(name, content string) {
	c.files[name] = content // first, so that a cycle of links ends
	if isPage(name) {
		c.files[name] = relativeLink.ReplaceAllStringFunc(content, func(link string) string {
			parts := relativeLink.FindStringSubmatch(link)
			return "](" + c.follow(name, parts[1], parts[2]) + ")"
		})
	}
}

// follow adds the target of a page's link, and returns the link for the site.
func (c *collector) follow(page, file, anchor string) string {
	target := page
	if file != "" {
		target = path.Join(path.Dir(page), file)
	}
	if info, err := fs.Stat(c.repository, target); err == nil && info.IsDir() {
		c.addDirectory(target)
		target = path.Join(target, "README.md")
		file = path.Join(file, "README.md")
	}
	if err := c.add(target); err != nil {
		c.broken = append(c.broken, fmt.Errorf("%s has a broken link: %w", page, err))
	} else if anchor != "" && !hasHeading(c.files[target], anchor) {
		c.broken = append(c.broken, fmt.Errorf("%s has a broken link: %s has no heading %s", page, target, anchor))
	}
	return siteName(file) + anchor
}

// addDirectory adds a directory's README or, if it has none, a list of its files under that name.
func (c *collector) addDirectory(dir string) {
	readme := path.Join(dir, "README.md")
	if c.add(readme) == nil {
		return
	}
	var list strings.Builder
	for _, name := range c.tracked {
		if relative, isInside := strings.CutPrefix(name, dir+"/"); isInside {
			fmt.Fprintf(&list, "- [`%s`](%s)\n", relative, relative)
		}
	}
	c.addContent(readme, "# "+dir+"\n\n"+list.String())
}

func hasHeading(page, anchor string) bool {
	for line := range strings.Lines(codeBlock.ReplaceAllString(page, "")) {
		if !strings.HasPrefix(line, "#") {
			continue
		}
		words := notInAnchor.ReplaceAllString(strings.ToLower(line), "")
		if "#"+strings.ReplaceAll(words, " ", "-") == anchor {
			return true
		}
	}
	return false
}
