package restore

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

func TestPlanFindsTheOldestLastUpload(t *testing.T) {
	at := func(seq, attempt uint32, seal storage.Time) manifest.Segment {
		s := sealed(seq, storage.Offset(10*seq), attempt)
		s.SealTime = seal
		return s
	}
	half := func(i uint32, segs ...manifest.Segment) manifest.Range {
		return active(rangeID(0, i+1), halves[i], segs...)
	}
	split := func(children []manifest.Range, segs ...manifest.Segment) []manifest.Range {
		parent := active(rangeID(0, 0), storage.Slice{}, segs...)
		parent.State = manifest.RangeSealed
		for i := range children {
			children[i].Parents = []manifest.Parent{{Range: parent.ID, End: parent.SealedEnd}}
		}
		return append([]manifest.Range{parent}, children...)
	}
	both := func() []manifest.Range {
		return []manifest.Range{half(0, at(0, 1, 30), at(1, 1, 50)), half(1, at(0, 1, 40), at(1, 0, 70))}
	}
	oneEmpty := func() []manifest.Range { return []manifest.Range{half(0, at(0, 1, 30)), half(1)} }
	for name, c := range map[string]struct {
		ranges []manifest.Range
		want   storage.Time
	}{
		"a segment is not uploaded": {both(), 40},
		"a range has no upload":     {oneEmpty(), 5},
		"a parent is complete":      {split(both(), at(0, 1, 10)), 40},
		"a parent lacks its end":    {split(both(), at(0, 1, 10), at(1, 0, 20)), 10},
		"a child has no upload":     {split(oneEmpty(), at(0, 1, 10)), 10},
	} {
		m := topic(c.ranges...)
		m.CreateTime = 5
		if got := plan(t, input(m)).FindOldestUpload(); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestTransactedTopicNamesGroupsOnlyAsInput(t *testing.T) {
	for roles, want := range map[topicconfig.Roles]string{topicconfig.Output: "[]", topicconfig.Input: "[billing]"} {
		in := input(topic(active(rangeID(0, 0), storage.Slice{})))
		in.Manifest.Transactions, in.Groups = roles, []manifest.GroupPosition{{Name: "billing"}}
		if got := plan(t, in).Transacted(); got.Roles != roles || fmt.Sprint(got.Groups) != want {
			t.Errorf("roles %d: %+v", roles, got)
		}
	}
}

func TestRecoveryListsTransactionsAndMergesStaging(t *testing.T) {
	staging := storage.TopicUID{3}
	create := func(uid storage.TopicUID, name string, partitions int, roles topicconfig.Roles) metadata.Command {
		return &metadata.CreateTopic{
			Nonce: metadata.Nonce(uid), UID: uid, Name: name, InitialRanges: 1, Partitions: partitions,
			Settings: topicconfig.Settings{Transactions: roles},
		}
	}
	put := func(id string, state transaction.State) metadata.Command {
		return &metadata.PutTransaction{Record: transaction.Record{ID: id, Stamp: 1, Native: true, State: state}}
	}
	shard := shardAfter(t, &metadata.AdoptLevel{Level: storage.CurrentLevel},
		create(staging, transaction.StagingTopic, transaction.KafkaPartitions+transaction.NativePartitions, 0),
		create(orders, "orders", 1, topicconfig.Input), create(storage.TopicUID{4}, "plain", 0, 0),
		&metadata.ChangeGroups{Changes: []metadata.GroupChange{{
			TopicName: "orders", Topic: orders, Group: "billing",
			Change: group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 1}}},
		}}},
		put("idle", transaction.Idle), put("open", transaction.Open), put("committing", transaction.Committing))
	survivor := recovery.Metadata{
		Root:   stateWith(map[string]root.Settings{root.DefaultPolicy: {}}),
		Vnodes: map[uint32]*metadata.View{0: shard.View()},
	}
	m := &merger{
		Survey: &Survey{survivor: survivor}, level: storage.CurrentLevel,
		Survivor: Survivor{Self: 1, Now: 9, Timeline: 77, Nonce: metadata.Nonce{9}},
	}
	after, err := m.mergeVnode(shard.View())
	if err != nil || len(m.out.Skipped) > 0 {
		t.Fatal(err, m.out.Skipped)
	}
	got := m.out.Transactions
	if !got.HasStaging || len(got.Aborted) != 1 || got.Aborted[0].ID != "open" || len(got.Resumed) != 1 ||
		got.Resumed[0].ID != "committing" || fmt.Sprint(got.Topics) != "[{orders 2 [billing]}]" {
		t.Fatalf("got %+v, want one aborted and one resumed transaction, and the topic orders", got)
	}
	if table := after.Transactions(); table.Find("open").State != transaction.Idle ||
		table.Find("committing").State != transaction.Committing {
		t.Error("the recovery does not do what its plan says")
	}
	for _, r := range after.TopicByUID(staging).Owners() {
		if r.State == metadata.RangeActive && r.ID.Timeline != m.Timeline {
			t.Fatalf("staging range %s would reuse offsets", r.ID)
		}
	}
}
