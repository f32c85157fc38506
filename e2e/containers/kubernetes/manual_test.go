package kubernetes

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

var (
	deleteCommand = regexp.MustCompile("kubectl (?:-n {{.*?}} )?delete ([^`\n]*)")
	// severalObjects matches a selector, a brace expansion, a kind with two names, or two names
	// with their kinds.
	severalObjects = regexp.MustCompile(`-l |--selector|--all|\{\d|\w+ \w\S* \w|\w+/\S+ \w`)
)

// kubectl 1.34 waits for deleted objects one after the other. It waits forever if the next one is
// replaced just as its turn begins (kubernetes/kubernetes#135562). That is too rare for the tests
// on a cluster to detect reliably.
func TestInstructionsDoNotWaitForSeveralDeletions(t *testing.T) {
	for _, path := range []string{"docs/kubernetes.md", "deploy/helm/malachi/templates/NOTES.txt"} {
		text, err := os.ReadFile("../../../" + path)
		if err != nil {
			t.Fatal(err)
		}
		found := false
		for _, match := range deleteCommand.FindAllStringSubmatch(string(text), -1) {
			command, arguments := match[0], match[1]
			if !severalObjects.MatchString(arguments) {
				continue
			}
			found = true
			if !strings.Contains(arguments, "--wait=false") {
				t.Errorf("%s: %q needs --wait=false", path, command)
			}
		}
		if !found {
			t.Errorf("%s has no command that deletes several objects", path)
		}
	}
}
