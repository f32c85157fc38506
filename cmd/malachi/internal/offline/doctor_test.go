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

func TestWarningFailsOnlyAStrictBucketCheck(t *testing.T) {
	examine := func(ctx context.Context, _ string) ([]doctor.Finding, error) {
		store := memstore.New(memstore.Config{})
		store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Rules})
		return doctor.Examine(ctx, store), nil
	}
	for flag, want := range map[string]error{"--strict=false": nil, "--strict": exit.ErrCheck} {
		cmd := newDoctorBucket(terminal.Streams{Out: io.Discard, Err: io.Discard}, examine)
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		cmd.SetArgs([]string{flag, "dir:" + t.TempDir()})
		if err := cmd.ExecuteContext(t.Context()); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", flag, err, want)
		}
	}
}
