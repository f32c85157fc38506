package version

import (
	"flag"
	"os"
	"regexp"
	"strings"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "copy VERSION into the package manifests")

// The Makefile and tools/release derive each ecosystem's version from these two forms only.
func TestNumberIsAReleaseOrADevelopmentVersion(t *testing.T) {
	if !regexp.MustCompile(`^\d+\.\d+\.\d+(-dev)?$`).MatchString(Number()) {
		t.Errorf("VERSION is %q, want X.Y.Z or X.Y.Z-dev", Number())
	}
}

func TestBuildMetadataNamesTheCommit(t *testing.T) {
	for _, c := range []struct{ commit, module, want string }{
		{"", "", ""},
		{"", "(devel)", ""},
		{"", "v1.2.3", ""},
		{"", "v0.0.0-20260101000000-0123456789ab", "+0123456789ab"},
		{"", "v1.2.4-0.20260101000000-0123456789ab+dirty", "+0123456789ab.dirty"},
		{"abc1234", "(devel)", "+abc1234"},
		{"abc1234-dirty", "v0.0.0-20260101000000-0123456789ab", "+abc1234.dirty"},
	} {
		if got := buildMetadata(c.commit, c.module); got != c.want {
			t.Errorf("commit %q, module version %q: got %q, want %q", c.commit, c.module, got, c.want)
		}
	}
}

// Helm, npm and Python need a literal version in their manifests.
func TestManifestsHaveTheVersion(t *testing.T) {
	const npm = `("name": "@malachilog/client",\s+"version": ")[^"]*`
	for path, pattern := range map[string]string{
		"deploy/helm/malachi/Chart.yaml":   `(?m)^(version: ).*`,
		"sdk/python/pyproject.toml":        `(?m)^(version = ")[^"]*`,
		"sdk/typescript/package.json":      npm,
		"sdk/typescript/package-lock.json": npm,
		"console/package-lock.json":        npm,
	} {
		text, err := os.ReadFile("../../" + path)
		if err != nil {
			t.Fatal(err)
		}
		field := regexp.MustCompile(pattern)
		want := field.ReplaceAllString(string(text), "${1}"+Number())
		switch {
		case !field.Match(text):
			t.Errorf("%s has no version", path)
		case *rewrite:
			if err := os.WriteFile("../../"+path, []byte(want), 0o600); err != nil {
				t.Error(err)
			}
		case want != string(text):
			t.Errorf("%s does not have the version %s: run go test ./internal/version -rewrite", path, Number())
		}
	}
}

func TestChangelogStartsWithTheVersion(t *testing.T) {
	text, err := os.ReadFile("../../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	_, sections, _ := strings.Cut(string(text), "\n## ")
	if first, _, _ := strings.Cut(sections, "\n"); first != Number() {
		t.Errorf("the first section of CHANGELOG.md is %q, want %q", first, Number())
	}
}
