package records

import (
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestUnknownOutcomeHasItsOwnExitCode(t *testing.T) {
	for err, want := range map[*client.Error]int{
		{Code: connect.CodeUnavailable}:                       exit.Unavailable,
		{Code: connect.CodeUnavailable, OutcomeUnknown: true}: exit.Partly,
		{Code: connect.CodeAborted, OutcomeUnknown: true}:     exit.Partly,
		{Code: connect.CodeFailedPrecondition}:                exit.Other,
	} {
		if got := exit.Code(explainConditional("server", err)); got != want {
			t.Errorf("%v: exit code %d, want %d", err, got, want)
		}
	}
}
