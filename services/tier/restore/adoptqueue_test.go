package restore

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

var errSourceDown = errors.New("the source is down")

// queueDriver plays the job. It names topics by the first byte of their UID.
type queueDriver struct {
	*adoptionQueue
	now      time.Time
	isPaused bool
	// running has the attempts that have not ended, and whether each was told to stop.
	running map[byte]bool
}

func newQueueDriver(topics byte) *queueDriver {
	d := &queueDriver{adoptionQueue: newAdoptionQueue(), now: time.Unix(1, 0), running: map[byte]bool{}}
	for id := range topics {
		d.update(storage.TopicUID{id}, numberedTopic(id))
	}
	return d
}

func numberedTopic(id byte) *metadata.Topic {
	return &metadata.Topic{UID: storage.TopicUID{id}, Name: string('a' + rune(id)), State: metadata.TopicActive}
}

// step schedules, and returns the running attempts.
func (d *queueDriver) step() []byte {
	d.schedule(d.now, d.isPaused, func(t *metadata.Topic) context.CancelFunc {
		d.running[t.UID[0]] = false
		return func() { d.running[t.UID[0]] = true }
	})
	return slices.Sorted(maps.Keys(d.running))
}

func (d *queueDriver) end(id byte, err error) {
	d.finish(storage.TopicUID{id}, d.now, adoptionResult{err: err}, d.running[id])
	delete(d.running, id)
}

func (d *queueDriver) requireRunning(t *testing.T, want ...byte) {
	t.Helper()
	if got := d.step(); !slices.Equal(got, want) {
		t.Fatalf("the topics %v are adopting, want %v", got, want)
	}
}

func TestFailingAdoptionMakesRoomAndIsReportedAfterAMinute(t *testing.T) {
	d := newQueueDriver(5)
	d.requireRunning(t, 0, 1, 2, 3)
	d.end(0, errSourceDown)
	d.requireRunning(t, 1, 2, 3, 4)
	d.end(1, nil)
	d.requireRunning(t, 2, 3, 4)
	if got := d.listFailing(d.now.Add(time.Minute - 1)); got != nil {
		t.Errorf("got %v before a minute has passed", got)
	}
	d.now = d.now.Add(time.Minute)
	d.requireRunning(t, 0, 2, 3, 4)
	if got, want := d.listFailing(d.now), []FailingAdoption{{"a", errSourceDown.Error()}}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	d.noteProgress(storage.TopicUID{0})
	if got := d.listFailing(d.now); got != nil {
		t.Errorf("got %v after the topic has copied an object", got)
	}
}

func TestAwaitedAndDrainingTopicsAdoptFirst(t *testing.T) {
	d := newQueueDriver(7)
	d.requireRunning(t, 0, 1, 2, 3)
	draining := numberedTopic(5)
	draining.State, draining.Drain.Started = metadata.TopicDeleting, true
	d.update(draining.UID, draining)
	d.addWaiter(numberedTopic(6))
	d.requireRunning(t, 0, 1, 2, 3) // the stopped attempts keep their places until they have ended
	if want := (map[byte]bool{0: false, 1: false, 2: true, 3: true}); !maps.Equal(d.running, want) {
		t.Fatalf("got the stops %v, want %v", d.running, want)
	}
	d.end(2, context.Canceled)
	d.requireRunning(t, 0, 1, 3, 6)
	d.end(3, context.Canceled)
	d.requireRunning(t, 0, 1, 5, 6)
	d.end(6, nil)
	d.requireRunning(t, 0, 1, 2, 5)
}

func TestWaiterGetsNoFailureOfAnEarlierAttempt(t *testing.T) {
	d := newQueueDriver(1)
	d.requireRunning(t, 0)
	result, _ := d.addWaiter(numberedTopic(0))
	d.end(0, errSourceDown)
	if len(result) > 0 {
		t.Fatalf("got %v from an attempt that began before the call", <-result)
	}
	d.requireRunning(t, 0)
	d.end(0, errSourceDown)
	if len(result) == 0 || !errors.Is((<-result).err, errSourceDown) {
		t.Errorf("the waiter has not got %v", errSourceDown)
	}
}

func TestQueueKeepsItsLimitAndFinishesAfterAnyHistory(t *testing.T) {
	const topics = 10
	for seed := range uint64(300) {
		rng, d := rand.New(rand.NewPCG(seed, 0)), newQueueDriver(topics)
		var results []<-chan adoptionResult
		adopted := map[byte]bool{}
		for i := range 300 {
			isHealed, id := i >= 200, byte(rng.IntN(topics))
			switch event := rng.IntN(20); {
			case isHealed:
				d.isPaused, d.now = false, d.now.Add(lastAdoptionRetry)
			case event == 0:
				d.stopAll()
			case event == 1:
				d.isPaused = !d.isPaused
			case event < 5:
				result, _ := d.addWaiter(numberedTopic(id))
				results = append(results, result)
			default:
				d.now = d.now.Add(time.Second)
			}
			running := d.step()
			if len(running) > 4 {
				t.Fatalf("seed %d: the topics %v are adopting, want at most 4", seed, running)
			}
			if len(running) == 0 {
				continue
			}
			id = running[rng.IntN(len(running))]
			if isHealed || rng.IntN(30) == 0 {
				adopted[id] = true
				d.end(id, nil)
			} else {
				d.end(id, errSourceDown)
			}
		}
		isWaiting := func(result <-chan adoptionResult) bool { return len(result) == 0 }
		if len(adopted) != topics || len(d.byTopic) > 0 || slices.ContainsFunc(results, isWaiting) {
			t.Fatalf("seed %d: %v are adopted, and %d are queued; a caller waits: %t",
				seed, adopted, len(d.byTopic), slices.ContainsFunc(results, isWaiting))
		}
	}
}
