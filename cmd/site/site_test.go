package main

import (
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

func collectTexts(texts map[string]string, tracked ...string) (map[string]string, error) {
	repository := fstest.MapFS{}
	for name, text := range texts {
		repository[name] = &fstest.MapFile{Data: []byte(text)}
	}
	return collect(repository, tracked)
}

func TestBrokenLinksAreReported(t *testing.T) {
	for link, want := range map[string]string{
		"missing.md":        "missing.md",
		"../outside.md":     "outside.md",
		"#nowhere":          "README.md has no heading #nowhere",
		"page.md#a-comment": "page.md has no heading #a-comment",
	} {
		_, err := collectTexts(map[string]string{
			"README.md": "[text](" + link + ")", "page.md": "```sh\n# a comment\n```\n",
		})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("a link to %s gives %v, want an error with %q", link, err, want)
		}
	}
}

func TestDirectoryListsOnlyTrackedFiles(t *testing.T) {
	files, err := collectTexts(map[string]string{
		"README.md": "[text](example)", "example/main.tf": "", "example/admin.key": "",
	}, "example/main.tf")
	if err != nil {
		t.Fatal(err)
	}
	want := []string{"README.md", "example/README.md", "example/main.tf"}
	if got := slices.Sorted(maps.Keys(files)); !slices.Equal(got, want) {
		t.Errorf("the site has %v, want %v", got, want)
	}
	if got, want := files["README.md"], "[text](example/README.md)"; got != want {
		t.Errorf("the link is %s, want %s", got, want)
	}
}

func TestSiteAddsNoGoPackage(t *testing.T) {
	got, err := collectTexts(map[string]string{"README.md": "[text](main.go)", "main.go": "package main"})
	want := map[string]string{"README.md": "[text](main.go.txt)", "main.go.txt": "package main"}
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("the site has %q and the error %v, want %q", got, err, want)
	}
}

// readManual returns the pages below docs by their path, and fails if a link is broken.
func readManual(t *testing.T) map[string]string {
	t.Helper()
	repository := os.DirFS("../..")
	files, err := collect(repository, nil)
	if err != nil {
		t.Fatal(err)
	}
	pages := map[string]string{}
	if err := fs.WalkDir(repository, "docs", func(name string, _ fs.DirEntry, err error) error {
		if isPage(name) {
			pages[name] = files[name]
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return pages
}

func TestIndexListsEveryPage(t *testing.T) {
	pages := readManual(t)
	listed, _, _ := strings.Cut(navigation(pages), "Other files")
	for name := range pages {
		if got := strings.Count(listed, "("+name+")"); got != 1 {
			t.Errorf("%s lists %s %d times, want once", manualIndex, name, got)
		}
	}
}

func TestManualDescribesOneVersion(t *testing.T) {
	// The API reference specifies the wire format.
	exempt := []string{"docs/operate/upgrading.md", "docs/reference/api.md"}
	mention := regexp.MustCompile(`(?i)\blevels?(\]\(\S+\))?\s+\d+|(before|than|from|since|of)\s+0\.\d\.0`)
	for name, text := range readManual(t) {
		if got := mention.FindAllString(text, -1); got != nil && !slices.Contains(exempt, name) {
			t.Errorf("%s mentions %q: want levels and earlier versions only in the upgrade guide", name, got)
		}
	}
}

func TestPathsInReleasedMessagesRemain(t *testing.T) {
	pages := readManual(t)
	for name, subjects := range map[string][]string{
		"docs/alerts.md":                  {"MalachiClusterDown"},
		"docs/kubernetes.md":              {"Expanding volumes", "Maintenance mode", "Rotating secrets"},
		"docs/security.md":                {"Turn it on in a running cluster"},
		"docs/terraform.md":               {"Removing brokers", "Destroying a deployment", "Upgrading the modules"},
		"docs/reference/configuration.md": {"Broker settings"},
	} {
		for _, want := range subjects {
			if !strings.Contains(pages[name], want) {
				t.Errorf("%s lacks %q, which a released message refers to", name, want)
			}
		}
	}
}
