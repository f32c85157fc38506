// Package testguide reads the code blocks of the manual's guides, and runs their shell commands.
package testguide

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// Block is a fenced code block.
type Block struct {
	Section  string // the last heading before it, of any level
	Language string
	Code     string
	// Shown is the output that the guide shows for a shell block, in the text blocks that follow
	// it.
	Shown string
}

// Blocks are in the order of their guide.
type Blocks []Block

// Read returns the blocks of some Markdown files.
func Read(t testing.TB, paths ...string) (blocks Blocks) {
	t.Helper()
	for _, path := range paths {
		page, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		blocks = append(blocks, Parse(string(page))...)
	}
	return blocks
}

// Parse returns the blocks of a page. A block in a list loses the list's indentation.
func Parse(page string) (blocks Blocks) {
	var section, indent string
	isOpen, lastShell := false, -1
	for line := range strings.Lines(page) {
		language, isFence := strings.CutPrefix(strings.TrimSpace(line), "```")
		switch {
		case isFence && !isOpen:
			isOpen = true
			indent, _, _ = strings.Cut(line, "`")
			blocks = append(blocks, Block{Section: section, Language: language})
		case isFence:
			isOpen = false
			if last := blocks[len(blocks)-1]; last.Language == "sh" {
				lastShell = len(blocks) - 1
			} else if last.Language == "text" && lastShell >= 0 {
				blocks[lastShell].Shown += last.Code
			}
		case isOpen:
			blocks[len(blocks)-1].Code += strings.TrimPrefix(line, indent)
		case strings.HasPrefix(line, "#"):
			section = strings.Trim(line, "# \n")
		}
	}
	return blocks
}

// Language returns the blocks in one language, such as "sh".
func (blocks Blocks) Language(name string) Blocks {
	return slices.DeleteFunc(slices.Clone(blocks), func(b Block) bool { return b.Language != name })
}

// Section returns the blocks directly below a heading.
func (blocks Blocks) Section(heading string) Blocks {
	return slices.DeleteFunc(slices.Clone(blocks), func(b Block) bool { return b.Section != heading })
}

// Containing returns the blocks whose code contains a text.
func (blocks Blocks) Containing(text string) Blocks {
	return slices.DeleteFunc(slices.Clone(blocks), func(b Block) bool { return !strings.Contains(b.Code, text) })
}

// Join returns the code of all blocks. Without a block, it fails the test, which would otherwise
// pass after its guide has changed.
func (blocks Blocks) Join(t testing.TB) string {
	t.Helper()
	if len(blocks) == 0 {
		t.Fatal("got no such code block in the guide, want at least one")
	}
	var code strings.Builder
	for _, b := range blocks {
		code.WriteString(b.Code)
	}
	return code.String()
}
