package terminal

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestCauseLineHasNoPeriodBeforeASemicolon(t *testing.T) {
	got := CauseLine(&v1.HealthCause{Text: "It is full.", Detail: "Its limit is 5.", Alert: "Full"})
	if want := "It is full. (Its limit is 5; runbook Full)"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
