package offline

import (
	"context"
	"errors"
	"io"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestUncheckedRequirementIsNotASuccess(t *testing.T) {
	for deniesRules, want := range map[bool]error{false: nil, true: exit.ErrPartly} {
		examine := func(ctx context.Context, _ string) ([]doctor.Finding, error) {
			store := memstore.New(memstore.Config{})
			if deniesRules {
				store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Rules})
			}
			return append(doctor.Examine(ctx, store), doctor.Finding{Level: doctor.Warning}), nil
		}
		cmd := newDoctorBucket(terminal.Streams{Out: io.Discard, Err: io.Discard}, examine)
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		cmd.SetArgs([]string{"dir:" + t.TempDir()})
		if err := cmd.ExecuteContext(t.Context()); !errors.Is(err, want) {
			t.Errorf("with denied rules %t: got %v, want %v", deniesRules, err, want)
		}
	}
}
