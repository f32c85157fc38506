package produce

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestClassifyChoosesActionByErrorAndStage(t *testing.T) {
	for _, c := range []struct {
		err    error
		at     stage
		strict bool
		want   action
	}{
		{errors.Join(storage.ErrOutcomeUnknown, storage.ErrFenced), stageCommit, false, actionUnknown},
		{errors.Join(storage.ErrOutcomeUnknown, storage.ErrUnavailable), stageCommit, true, actionUnknown},
		{errors.Join(storage.ErrUnavailable, storage.ErrStaleRoute), stageCommit, false, actionRetry},
		{errors.Join(storage.ErrUnavailable, storage.ErrStaleRoute), stageLookup, false, actionBlocked},
		{storage.ErrUnavailable, stageLookup, true, actionRetry},
		{storage.ErrUnavailable, stageSubmit, false, actionReject},
		{storage.ErrUnavailable, stageCommit, false, actionBlocked},
		{storage.ErrResplit, stageSubmit, false, actionSplit},
		{storage.ErrSealed, stageSubmit, false, actionRetry},
		{storage.ErrDiskFull, stageCommit, true, actionReject},
	} {
		if got := classify(c.err, c.at, c.strict); got != c.want {
			t.Errorf("classify(%q, stage %d, strict %v) = %d, want %d", c.err, c.at, c.strict, got, c.want)
		}
	}
}
