package gather

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestCommitWaitsOnlyInACrowdAndBriefly(t *testing.T) {
	for name, tc := range map[string]struct {
		members     byte
		asks        byte
		after, want time.Duration
	}{
		"alone":               {1, 0, 900 * time.Millisecond, 0},
		"a few":               {crowd - 1, 0, 900 * time.Millisecond, 0},
		"a crowd":             {crowd, 0, 900 * time.Millisecond, MaxWait},
		"in the next window":  {crowd, 0, 1100 * time.Millisecond, MaxWait},
		"a newcomer":          {crowd, crowd, 0, MaxWait},
		"frequent commits":    {crowd, 0, 100 * time.Millisecond, 10 * time.Millisecond},
		"a tight loop":        {crowd, 0, 5 * time.Millisecond, 0},
		"the crowd has ended": {crowd, 0, 2 * time.Second, 0},
	} {
		var c Committers
		now := time.Unix(1000, 0)
		for i := range 100 { // the number of commits does not matter
			c.Record([]group.MemberID{{byte(i) % tc.members}}, now)
		}
		if got := c.AllowWait(group.MemberID{tc.asks}, now.Add(tc.after)); got != tc.want {
			t.Errorf("%s: got a wait of %v, want %v", name, got, tc.want)
		}
	}
}

// shard refuses the changes of the group "bad", and names the group in each result.
type shard struct {
	Batcher
	t       *testing.T
	mu      sync.Mutex
	batches []int
}

func (s *shard) propose(cmd *metadata.ChangeGroups) (metadata.Result, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.batches = append(s.batches, len(cmd.Changes))
	res := metadata.Result{Outcome: metadata.OutcomeOK}
	for _, c := range cmd.Changes {
		outcome := metadata.OutcomeOK
		if c.Group == "bad" {
			outcome = metadata.OutcomeNoMember
		}
		res.Groups = append(res.Groups, metadata.GroupResult{Outcome: outcome, Detail: c.Group})
	}
	return res, nil
}

// commit checks the result, and returns how long the commit has waited.
func (s *shard) commit(name string, bytes int, wait time.Duration) time.Duration {
	began := time.Now()
	res, err := s.Submit(s.t.Context(), Commit{metadata.GroupChange{Group: name}, bytes, wait}, s.propose)
	if err != nil || len(res.Groups) != 1 || res.Groups[0].Detail != name ||
		(res.Groups[0].Outcome == metadata.OutcomeOK) == (name == "bad") {
		s.t.Errorf("the commit of %s got %+v and %v, want its own result", name, res.Groups, err)
	}
	return time.Since(began)
}

func TestEachCommitOfABatchGetsItsOwnResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shard{t: t}
		var commits sync.WaitGroup
		for i := range 1000 {
			name := fmt.Sprint(i)
			if i%7 == 0 {
				name = "bad"
			}
			commits.Go(func() {
				if waited := s.commit(name, 100, MaxWait); waited > MaxWait || (i == 0 && waited > 0) {
					t.Errorf("commit %d waited for %v", i, waited)
				}
			})
			<-time.After(time.Millisecond)
		}
		commits.Wait()
		if len(s.batches) != 21 {
			t.Errorf("got batches of %v, want the first commit, and then 20 in the second", s.batches)
		}
	})
}

func TestBatchLeavesEarlyIfItIsFullOrUrgent(t *testing.T) {
	for name, tc := range map[string]struct {
		bytes      int
		wait, want time.Duration
		batches    string
	}{
		"urgent": {1, minWait, minWait, "[1 2]"},
		"full":   {maxBatchBytes, MaxWait, 0, "[1 1 1]"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &shard{t: t}
			s.commit("earlier", 1, MaxWait)
			waited := make(chan time.Duration, 1)
			go func() { waited <- s.commit("patient", 1, MaxWait) }()
			synctest.Wait()
			s.commit(name, tc.bytes, tc.wait)
			if got := <-waited; got != tc.want || fmt.Sprint(s.batches) != tc.batches {
				t.Errorf("%s: got %v and batches of %v, want %v and %s", name, got, s.batches, tc.want, tc.batches)
			}
		})
	}
}

func TestAbandonedCommitHasAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &shard{t: t}
		s.commit("earlier", 1, MaxWait)
		var patient sync.WaitGroup
		patient.Go(func() { s.commit("patient", 1, MaxWait) })
		synctest.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := s.Submit(ctx, Commit{Wait: MaxWait}, s.propose)
		patient.Wait()
		if !errors.Is(err, storage.ErrOutcomeUnknown) || fmt.Sprint(s.batches) != "[1 2]" {
			t.Errorf("got %v and batches of %v, want an unknown outcome, and the commit proposed", err, s.batches)
		}
	})
}
