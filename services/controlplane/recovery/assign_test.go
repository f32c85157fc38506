package recovery

import (
	"errors"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// positionAt returns a position with an entry of term 1 for the root group, and one for each vnode.
func positionAt(b storage.BrokerID, rootEntry uint64, vnodeEntries ...uint64) Position {
	p := Position{Broker: b, Groups: []GroupPosition{{Shard: raft.RootShard, Term: 1, Entry: rootEntry}}}
	for i, entry := range vnodeEntries {
		p.Groups = append(p.Groups, GroupPosition{Shard: raft.VnodeShard + uint64(i), Term: 1, Entry: entry})
	}
	return p
}

func TestEachGroupGoesToItsMostCurrentSurvivor(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	newerTerm := positionAt(2, 3, 9)
	newerTerm.Groups[0].Term = 2
	recovered := positionAt(1, 4, 5)
	recovered.Groups[0].Sole = true
	missedSplit := func(p Position) Position {
		p.Groups = append(p.Groups, GroupPosition{Shard: raft.VnodeShard + 1, Source: raft.VnodeShard})
		return p
	}
	for name, c := range map[string]struct {
		positions []Position
		want      []storage.BrokerID
	}{
		"equal":                   {[]Position{positionAt(1, 5, 5), positionAt(2, 5, 5)}, []storage.BrokerID{1, 1}},
		"only a vnode is ahead":   {[]Position{positionAt(1, 5, 5), positionAt(2, 5, 6)}, []storage.BrokerID{2, 2}},
		"each is ahead somewhere": {[]Position{positionAt(1, 6, 5), positionAt(2, 5, 6)}, []storage.BrokerID{1, 2}},
		"the term decides":        {[]Position{positionAt(1, 8, 9), newerTerm}, []storage.BrokerID{2, 2}},
		"one is recovered":        {[]Position{recovered, newerTerm}, []storage.BrokerID{1, 2}},
		"a vnode is new":          {[]Position{positionAt(1, 5, 7), positionAt(2, 6, 5, 1)}, []storage.BrokerID{2, 1, 2}},
		"a vnode was canceled":    {[]Position{positionAt(1, 5, 5, 1), positionAt(2, 6, 5)}, []storage.BrokerID{2, 2}},
		"all missed a split": {
			[]Position{missedSplit(positionAt(1, 6, 5)), missedSplit(positionAt(2, 5, 6))}, []storage.BrokerID{1, 2, 2},
		},
	} {
		for range 2 {
			var got []storage.BrokerID
			for _, a := range assignGroups(c.positions) {
				got = append(got, a.Broker)
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("%s: the groups go to %v, want %v", name, got, c.want)
			}
			slices.Reverse(c.positions)
		}
	}
}

func TestOnlyCompleteAndCurrentPositionsAreCompared(t *testing.T) {
	inv.Covers(t, "INV-Z5")
	own, other, foreign := positionAt(1, 5, 5), positionAt(2, 5, 6), positionAt(2, 5, 6)
	foreign.Scope = computeScope(storage.ClusterID{1}, []storage.BrokerID{7})
	survivors := []root.Broker{{ID: 1, Boot: 1}, {ID: 2, Boot: 1}, {ID: 3}} // the last one never ran
	for name, c := range map[string]struct {
		given []Position
		want  error
	}{
		"all":                {[]Position{other, own}, nil},
		"none":               {nil, ErrNotCompared},
		"without the other":  {[]Position{own}, ErrNotCompared},
		"without its own":    {[]Position{other}, ErrNotCompared},
		"twice":              {[]Position{own, other, other}, storage.ErrInvalid},
		"other lost brokers": {[]Position{own, foreign}, storage.ErrInvalid},
		"outdated":           {[]Position{positionAt(1, 5, 4), other}, storage.ErrConflict},
	} {
		if _, err := checkPositions(own, c.given, survivors); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}

func TestPositionTextDetectsTypos(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := Position{
			Broker: storage.BrokerID(rapid.Uint64Min(1).Draw(t, "broker")), Scope: rapid.Uint32().Draw(t, "scope"),
			Groups: rapid.SliceOfN(rapid.Make[GroupPosition](), 1, 4).Draw(t, "groups"),
		}
		p.Groups[0].Shard = raft.RootShard
		for i := range p.Groups {
			p.Groups[i].Source >>= 32
		}
		text := p.String()
		if got, err := ParsePosition(text); err != nil || !reflect.DeepEqual(got, p) {
			t.Fatalf("%s is parsed as %+v, %v", text, got, err)
		}
		at := rapid.IntRange(0, len(text)-1).Draw(t, "at")
		for _, bad := range []string{text[:at], text[:at] + rapid.String().Draw(t, "typo") + text[at+1:]} {
			if _, err := ParsePosition(bad); bad != text && !errors.Is(err, storage.ErrInvalid) {
				t.Fatalf("%q instead of %s: %v", bad, text, err)
			}
		}
	})
}
