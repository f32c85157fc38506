package space

import (
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const reserve, maxBatch = 100_000, 500

var (
	brokers     = []storage.BrokerID{0, 1, 2}
	busy, quiet = storage.TopicUID{1}, storage.TopicUID{2}
)

// cluster has three brokers, which all receive writes and store each of them.
type cluster struct {
	rng     *rand.Rand
	disks   [3]Report
	ledgers [3]Ledger
}

func newCluster(seed uint64) *cluster {
	c := &cluster{rng: rand.New(rand.NewPCG(seed, 1))}
	for i := range c.disks {
		c.disks[i] = Report{Free: 4*reserve + c.rng.Int64N(8*reserve), Reserve: reserve}
	}
	c.probe(brokers...)
	return c
}

// probe gives the current reports to some brokers.
func (c *cluster) probe(receivers ...storage.BrokerID) {
	for _, to := range receivers {
		for from, r := range c.disks {
			r.Filling = c.ledgers[from].ListFilling()
			c.ledgers[to].Observe(brokers[from], r)
		}
	}
}

// write sends a batch through any broker. Reports are so rare that a disk can fill between two.
func (c *cluster) write(w Write) error {
	if c.rng.IntN(3000) == 0 {
		c.probe(brokers...)
	}
	w.Replicas, w.Quorum = brokers, 2
	if err := c.ledgers[c.rng.IntN(3)].Admit(w); err != nil {
		return err
	}
	for i := range c.disks {
		d := &c.disks[i]
		d.Free -= w.Bytes
		d.Unwritable = d.Free < reserve
		if w.Kind == Staged {
			d.Promised += w.Bytes
		}
	}
	return nil
}

func TestQuorumKeepsRoomForAllStagedBytes(t *testing.T) {
	inv.Covers(t, "INV-L2")
	for seed := range uint64(20) {
		c := newCluster(seed)
		for range 20_000 {
			_ = c.write(Write{Kind: Plain + Kind(c.rng.IntN(2)), Bytes: c.rng.Int64N(maxBatch)})
		}
		able := 0
		for _, d := range c.disks {
			if d.Free-d.Promised >= reserve {
				able++
			}
		}
		if able < 2 || c.disks[0].Promised < reserve/2 || c.write(Write{Kind: Owed}) != nil {
			t.Fatalf("seed %d: the disks are %+v", seed, c.disks)
		}
	}
}

func TestOnlyTheTopicThatFillsADiskIsRefused(t *testing.T) {
	for seed := range uint64(20) {
		c := newCluster(seed)
		fill := Write{Kind: Plain, Bytes: maxBatch, Topic: busy, Uploads: Stalled}
		for i := range 10_000 {
			_ = c.write(fill)
			if err := c.write(Write{Kind: Plain, Bytes: int64(i % 2), Topic: quiet, Uploads: Stalled}); err != nil {
				t.Fatalf("seed %d: the quiet topic got %v", seed, err)
			}
		}
		for _, d := range c.disks {
			if d.Room() < reserve {
				t.Fatalf("seed %d: the busy topic has left %+v", seed, d)
			}
		}
		for i := range c.ledgers {
			c.ledgers[i].Retain(brokers, func(storage.TopicUID) bool { return false })
		}
		c.probe(brokers...)
		if err := c.write(fill); err != nil {
			t.Fatalf("seed %d: after the outage, the busy topic got %v", seed, err)
		}
	}
}

func TestStagingNeedsRoomOnAQuorum(t *testing.T) {
	roomy, short := Report{Free: 9 * reserve, Reserve: reserve}, Report{Free: reserve + 1, Reserve: reserve}
	full := Report{Unwritable: true}
	for name, c := range map[string]struct {
		reports []Report
		want    error
	}{
		"one short disk":          {[]Report{short, roomy, roomy}, nil},
		"two short followers":     {[]Report{roomy, short, short}, ErrPromised},
		"a short and a full disk": {[]Report{roomy, short, full}, ErrPromised},
		"a range that will move":  {[]Report{roomy, full, full}, nil},
		"brokers without reports": {[]Report{short}, nil},
	} {
		var l Ledger
		for i, r := range c.reports {
			l.Observe(brokers[i], r)
		}
		if err := l.Admit(Write{Kind: Staged, Replicas: brokers, Quorum: 2}); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}

func TestStagedBatchMustFitTwice(t *testing.T) {
	for bytes, want := range map[int64]error{2 * reserve: nil, 3 * reserve: ErrPromised} {
		var l Ledger
		l.Observe(0, Report{Free: 6 * reserve, Reserve: reserve})
		if err := l.Admit(Write{Kind: Staged, Bytes: bytes, Replicas: brokers[:1], Quorum: 1}); !errors.Is(err, want) {
			t.Errorf("%d bytes got %v, want %v", bytes, err, want)
		}
	}
}

func TestReportPredictsEveryRefusalOfStaging(t *testing.T) {
	const largest = storage.MaxBatchBytes
	for _, kept := range []int64{largest / 2, 4 * largest} {
		for room := int64(0); room <= 5*largest; room += largest / 2 {
			var l Ledger
			r := Report{Free: kept + room, Reserve: kept}
			l.Observe(0, r)
			err := l.Admit(Write{Kind: Staged, Bytes: largest, Replicas: brokers[:1], Quorum: 1})
			if r.MayRefuseStaging() != (err != nil) {
				t.Errorf("%+v does not predict %v", r, err)
			}
		}
	}
}

func TestRefusalOfAnotherBrokerLastsAsLongAsItsReport(t *testing.T) {
	var l Ledger
	w := Write{Kind: Plain, Topic: busy}
	l.Observe(1, Report{Filling: []storage.TopicUID{busy}})
	if err := l.Admit(w); !errors.Is(err, ErrFilling) {
		t.Errorf("the reported topic got %v", err)
	}
	l.Observe(1, Report{})
	if err := l.Admit(w); err != nil {
		t.Errorf("after the next report, it got %v", err)
	}
}

func TestTopicGetsANewShareInEachShortage(t *testing.T) {
	var l Ledger
	for shortage := range 2 {
		l.Observe(0, Report{Free: 2 * reserve, Reserve: reserve})
		if err := l.Admit(Write{Kind: Plain, Bytes: reserve / 2, Replicas: brokers, Uploads: Stalled}); err != nil {
			t.Errorf("the first write of shortage %d got %v", shortage, err)
		}
		l.Observe(0, Report{Free: 9 * reserve, Reserve: reserve})
	}
}

// A refusal of Check ends a Kafka transaction, so an estimate must not cause it.
func TestCheckIgnoresEstimates(t *testing.T) {
	var l Ledger
	l.Observe(0, Report{Free: 3 * reserve, Reserve: reserve})
	w := Write{Kind: Staged, Bytes: reserve, Replicas: brokers[:1], Quorum: 1}
	first, second := l.Admit(w), l.Admit(w)
	if first != nil || !errors.Is(second, ErrPromised) {
		t.Fatalf("the writes got %v and %v", first, second)
	}
	if err := l.Check(w); err != nil {
		t.Errorf("the check got %v", err)
	}
}

func TestBacklogIsRefusedLaterThanAStallButBeforeStaging(t *testing.T) {
	fill := func(uploads Uploads) (room int64) {
		var l Ledger
		w := Write{Kind: Plain, Bytes: reserve / 100, Replicas: brokers, Uploads: uploads}
		for room = 2 * reserve; room > 0 && l.Admit(w) == nil; room -= w.Bytes {
			l.Observe(0, Report{Free: reserve + room, Reserve: reserve})
		}
		return room
	}
	if stalled, backlogged := fill(Stalled), fill(Backlogged); backlogged >= stalled || backlogged < reserve {
		t.Errorf("a stall leaves %d bytes, and a backlog %d", stalled, backlogged)
	}
}
