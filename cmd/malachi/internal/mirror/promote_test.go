package mirror

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

func TestUnknownEndIsNeitherEqualNorDifferent(t *testing.T) {
	m := &v1.Mirror{Topic: "t", Partitions: []*v1.MirrorPartition{{EndOffset: new(int64(5))}, {}}}
	for _, ends := range [][]int64{{5, 0}, {5, 7}} {
		if isEqual, err := endsAt(m, ends); isEqual || !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("the ends %v give %v, %v", ends, isEqual, err)
		}
	}
}

func TestAdviceOnAnOpenTransactionWarnsOfFlinksLoss(t *testing.T) {
	advice := explainVerdict(copier.InTransaction, place{"t", 0}, source.Bounds{})
	if !strings.Contains(advice, "loses records") || !strings.Contains(advice, "flink stop") {
		t.Errorf("got %q, want a warning of lost records, and the command for Flink", advice)
	}
}

func TestLastPauseEndsWithTheStandstill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		watch := &copier.Promotion{}
		watch.Observe(now(), now(), 0, copier.Bounds{})
		for _, c := range []struct{ sleep, want time.Duration }{
			{0, retryPause}, {4700 * time.Millisecond, 300 * time.Millisecond}, {300 * time.Millisecond, retryPause},
		} {
			synctest.Sleep(c.sleep)
			if got := choosePause(map[place]*copier.Promotion{{}: watch}, now()); got != c.want {
				t.Errorf("%+v: got %v", c, got)
			}
		}
	})
}

func TestEndsOfManyPartitionsAreCut(t *testing.T) {
	text := formatEnds(make([]int64, 1000))
	if strings.Count(text, "@") != maxShownItems || !strings.Contains(text, "31@0, and 968 more") {
		t.Errorf("got %q, want %d ends and the count of the others", text, maxShownItems)
	}
}
