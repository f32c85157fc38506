package repair

import (
	"errors"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

func TestLossRequiresResponseFromEveryHolder(t *testing.T) {
	inv.Covers(t, "INV-R13")
	whole, other, short := holds(10, 1000, 77), holds(10, 1000, 78), holds(6, 600, 6)
	left := func(p wire.Prefix, lost ...metadata.LostRegion) healing.Assembled {
		return healing.Assembled{Recorded: p.Recorded, Lost: lost}
	}
	place := metadata.LostRegion{Pos: 300, Bytes: 200, Base: 3, Records: 2}
	for _, c := range []struct {
		name   string
		h      inventory
		object bool
		want   verdict
		says   string
	}{
		{
			"one copy is intact",
			inventory{
				copies:  []replicaState{{brokerA, true, short}, {brokerB, true, whole}},
				offline: []storage.BrokerID{brokerC},
			}, false, copyIntact, "b2 is intact",
		},
		{"all together", inventory{recoverable: left(whole)}, false, intactTogether, "replicas together hold"},
		{
			"all and the object", inventory{recoverable: left(whole), offline: []storage.BrokerID{brokerC}}, true,
			intactWithObject, "its object",
		},
		{
			"only the digest is right",
			inventory{recoverable: left(whole, place)}, false, dataLost, "2 offsets, starting at 3",
		},
		{
			"one does not answer", inventory{recoverable: left(short), offline: []storage.BrokerID{brokerB, brokerC}},
			false, brokersOffline, "c3 is unreachable",
		},
		{
			"one is another", inventory{copies: []replicaState{{brokerA, true, other}}, recoverable: left(short)},
			false, copyDiffers, "a1 is valid",
		},
		{
			"the object does not answer", inventory{recoverable: left(short), err: storage.ErrUnavailable}, true,
			objectUnavailable, "when the bucket is available",
		},
		{
			"too many gaps", inventory{recoverable: left(short, place), err: healing.ErrTooManyGaps}, false,
			tooManyGaps, "more than 1000 places",
		},
		{"all are another", inventory{recoverable: left(other)}, false, allDiffer, "does not match the metadata"},
		{
			"one has more than all had",
			inventory{copies: []replicaState{{brokerA, true, short}}, recoverable: left(holds(4, 400, 4))}, false,
			copiesChange, "replicas changed",
		},
		{
			"they could not be read", inventory{recoverable: left(short), err: errors.New("no")}, false, copiesChange,
			"replicas changed",
		},
		{
			"the rest is nowhere",
			inventory{
				copies: []replicaState{{brokerA, true, short}}, recoverable: left(short), err: storage.ErrCorrupt,
			}, true, dataLost, "4 offsets, starting at 6",
		},
	} {
		seg := &metadata.Segment{End: 10, DataBytes: 1000, Digest: 77}
		if c.object {
			seg.Object = &metadata.Object{}
		}
		got := c.h.assessLoss(seg)
		if says := c.h.formatAdvice(seg, got); got != c.want || !strings.Contains(says, c.says) {
			t.Errorf("%s: %d, %q, want %d", c.name, got, says, c.want)
		}
		if lost := c.h.buildResolution(seg).CanLoseFrom != nil; lost != (c.want == dataLost) {
			t.Errorf("%s: something can be given up: %v", c.name, lost)
		}
	}
}
