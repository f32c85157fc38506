package arch

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testguide"
)

// An interactive zsh, the shell of macOS, passes a comment to the command as arguments.
func TestShellBlocksHaveNoComments(t *testing.T) {
	comment := regexp.MustCompile(`(?m)^(.*\s)?#(\s.*)?$`)
	checked := 0
	err := filepath.WalkDir("../..", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isForeign := d.Name() == "node_modules" || d.Name() == "bin" || strings.HasPrefix(d.Name(), ".")
		if d.IsDir() && isForeign && path != "../.." {
			return fs.SkipDir
		}
		if filepath.Ext(path) != ".md" {
			return nil
		}
		for _, block := range testguide.Read(t, path).Language("sh") {
			checked++
			for _, line := range comment.FindAllString(block.Code, -1) {
				t.Errorf("%s: move this comment into the text: %s", path, line)
			}
		}
		return nil
	})
	if err != nil || checked == 0 {
		t.Errorf("checked %d blocks: %v", checked, err)
	}
}

// missingOnMacOS matches what needs Bash 4 or GNU's tools.
var missingOnMacOS = regexp.MustCompile(`\[-\d+\]|\$\{\w+(,|\^|@\w)|\b(declare|local) -[Agn]|\bwait -n|\|&|&>>|;;?&|` +
	`\b(mapfile|readarray|coproc|globstar|BASHPID|tac|nproc|realpath|flock|sha256sum)\b|(^|[\s(|])timeout |` +
	`\bsed (-\w+ )*-i |\bgrep -\w*P|\bdate -d|\bstat -c|\breadlink -f|\bhead -n -|\bxargs -\w*d|-printf\b`)

// The scripts of the other checks, and those that run on servers, need Linux.
func TestScriptsForUsersNeedOnlyWhatMacOSHas(t *testing.T) {
	for _, name := range []string{
		"Makefile", "tools/tools.mk", "sdk/sdk.mk", "console/console.mk", ".ci/environment", "deploy/stack.sh",
		"sdk/package.sh", "sdk/typescript/packaging/check.sh", "terraform/modules/local/processes.sh",
	} {
		text, err := os.ReadFile("../../" + name)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(text)) {
			if found := missingOnMacOS.FindString(line); found != "" {
				t.Errorf("%s uses %q, which macOS lacks: %s", name, found, line)
			}
		}
	}
}

func TestMacOSCheckFindsEachKindOfUse(t *testing.T) {
	for _, line := range []string{`wait "${pids[-1]}"`, "echo $a | tac", "declare -A seen", "sed -i s/a/b/ f", "${a,,}"} {
		if !missingOnMacOS.MatchString(line) {
			t.Errorf("%s is not found", line)
		}
	}
}

func TestMakefilesWorkInAPathWithASpace(t *testing.T) {
	files, err := filepath.Glob("../../*/*.mk")
	nested, _ := filepath.Glob("../../e2e/*/*.mk")
	for _, path := range append(append(files, nested...), "../../Makefile") {
		text, _ := os.ReadFile(path)
		for line := range strings.Lines(string(text)) {
			if strings.Contains(line, "$(CURDIR)") && !regexp.MustCompile(`^(#|export REPO_ROOT)`).MatchString(line) {
				t.Errorf(`%s: use a relative path or "$$REPO_ROOT": %s`, path, line)
			}
		}
	}
	if err != nil || len(files) == 0 {
		t.Errorf("found %d makefiles: %v", len(files), err)
	}
}
