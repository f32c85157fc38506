package testguide

import (
	"slices"
	"testing"
)

func TestParseFindsBlocksInListsAndTheirOutput(t *testing.T) {
	got := Parse("# Title\n## Steps\n1. Run:\n   ```sh\n   # a comment\n   date\n   ```\n```text\ntoday\n```\n")
	want := Blocks{
		{Section: "Steps", Language: "sh", Code: "# a comment\ndate\n", Shown: "today\n"},
		{Section: "Steps", Language: "text", Code: "today\n"},
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestScriptEndsAtAFailureInAPipeline(t *testing.T) {
	got, err := Shell{Prelude: "word=first"}.Run("echo $word; false | true; echo second")
	if got != "first\n" || err == nil {
		t.Errorf("got %q and the error %v, want only the first line and an error", got, err)
	}
}
