package admin

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func TestSettingsRoundTripThroughJSON(t *testing.T) {
	inv.Covers(t, "INV-O1")
	whole := reflect.TypeFor[root.Settings]()
	seen := map[string]string{}
	check := func(name string, s root.Settings) {
		t.Helper()
		b, err := protojson.Marshal(settingsToProto(s))
		if err != nil {
			t.Fatal(err)
		}
		var p v1.PolicySettings
		if err := protojson.Unmarshal(b, &p); err != nil {
			t.Fatal(err)
		}
		if got, faults := parseSettings(&p); len(faults) > 0 || !reflect.DeepEqual(got, s) {
			t.Errorf("%s: %s came back as %+v, %v", name, b, got, faults)
		}
		text := strings.ReplaceAll(string(b), " ", "")
		if other := seen[text]; other != "" {
			t.Errorf("%s and %s are the same: %s", name, other, b)
		}
		seen[text] = name
	}
	check("nothing", root.Settings{})
	for i := range whole.NumField() {
		of := whole.Field(i)
		if of.Name == "Implied" { // clients see it only as an origin
			continue
		}
		put := func(name string, change func(reflect.Value)) {
			v := reflect.New(of.Type.Elem())
			change(v.Elem())
			var s root.Settings
			reflect.ValueOf(&s).Elem().Field(i).Set(v)
			check(of.Name+" "+name, s)
		}
		switch of.Name {
		case "Acks", "Placement":
			put("1", func(v reflect.Value) { v.SetUint(1) })
			put("2", func(v reflect.Value) { v.SetUint(2) })
			continue
		}
		put("zero or off", func(reflect.Value) {})
		if of.Type.Elem().Kind() == reflect.Struct {
			put("zero", func(v reflect.Value) { v.FieldByName("On").SetBool(true) })
		}
	}
}

func TestAllInvalidSettingsAreReported(t *testing.T) {
	some := "some"
	ftp := "ftp://x"
	_, err := parsePolicyChange("p", &v1.PolicySettings{
		Acks: &some, Placement: &some, RetentionMaxAge: &v1.MaxAge{}, RetentionMaxBytes: &v1.MaxBytes{},
		LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Off{}},
		TieringBucket:        &ftp,
	}, []string{"colour", "acks", "tiering_bucket"})
	if err == nil {
		t.Fatal("taken")
	}
	for _, text := range []string{
		"acks \"some\"", "placement", "retention_max_age: want", "retention_max_bytes: want",
		"local_retention_max_age: want", "ftp", "colour", "tiering_bucket is both set and unset",
	} {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("nothing is said of %s: %v", text, err)
		}
	}
}

// world has one policy, "p", and one topic.
type world struct {
	ControlPlane
	Cluster
	bound   string
	listErr error
	deleted string
}

func (w *world) CachedState() *root.State { return nil }
func (w *world) ReadState(context.Context) (*root.State, error) {
	return &root.State{Policies: []root.NamedPolicy{{Name: "default"}, {Name: "p"}}}, nil
}
func (w *world) ListTopics(context.Context, string, string, int, func(string) bool) ([]*metadata.Topic, bool, error) {
	return []*metadata.Topic{{Name: "t", Policy: w.bound}}, false, w.listErr
}
func (w *world) DeletePolicy(_ context.Context, name string, _ uint64) error {
	w.deleted = name
	return nil
}

// Deletion also fails if usage cannot be determined.
func TestPolicyInUseCannotBeDeleted(t *testing.T) {
	inv.Covers(t, "INV-O2")
	for _, c := range []struct {
		name    string
		w       world
		force   bool
		deleted bool
	}{
		{"not in use", world{}, false, true},
		{"in use", world{bound: "p"}, false, false},
		{"in use, by force", world{bound: "p"}, true, true},
		{"a vnode does not answer", world{listErr: storage.ErrUnavailable}, false, false},
	} {
		s := New(Deps{ControlPlane: &c.w, Cluster: &c.w})
		_, err := s.DeletePolicy(t.Context(), &v1.DeletePolicyRequest{Name: "p", Force: c.force})
		if (err == nil) != c.deleted || (c.w.deleted == "p") != c.deleted {
			t.Errorf("%s: %v, deleted %q", c.name, err, c.w.deleted)
		}
		if c.w.listErr != nil && !errors.Is(err, c.w.listErr) {
			t.Errorf("%s: got %v, want %v", c.name, err, c.w.listErr)
		}
	}
}

func TestPreviewExcludesAlreadyPendingWork(t *testing.T) {
	m := metadata.New(storage.CurrentLevel)
	uid := storage.TopicUID{1}
	rid := storage.RangeID{Topic: uid}
	apply := func(c metadata.Command) {
		t.Helper()
		b, err := metadata.Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := m.Apply(b); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: got %+v %v, want OutcomeOK", c, r, err)
		}
	}
	apply(&metadata.InitVnode{Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}})
	apply(&metadata.CreateTopic{Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: 1, Time: 1})
	for i := range uint32(3) {
		apply(&metadata.OpenSegment{
			TopicName: "t", Topic: uid, Range: rid, Seq: i, Base: storage.Offset(10 * i),
			Nonce: metadata.Nonce{2, byte(i)}, Replicas: []storage.BrokerID{7}, Quorum: 1, ReplicationFactor: 1,
			PrimaryBoot: 1, Header: []byte("h"), Time: 2,
		})
		apply(&metadata.SealSegment{
			TopicName: "t", Topic: uid, Segment: storage.SegmentID{Range: rid, Seq: i},
			Nonce: metadata.Nonce{3, byte(i)}, End: storage.EndBefore(storage.Offset(10*i + 10)), DataBytes: 100,
			Digest: 1, Holders: []storage.BrokerID{7}, Time: 3, Reason: metadata.SealSize,
		})
	}
	topic := m.View().TopicByUID(uid)
	advance := func(to storage.Offset) tiering.Plan {
		return tiering.Plan{
			Actions: []tiering.Action{
				{Kind: tiering.Advance, Range: rid, Start: to},
				{Kind: tiering.Upload, Segment: storage.SegmentID{Range: rid, Seq: 2}},
			},
			Expired: map[storage.RangeID]tiering.Total{rid: {Segments: int(to / 10), Bytes: 10 * uint64(to)}},
		}
	}
	e := diffPlans(topic, advance(10), advance(20), false)
	if e.GetDeleted().GetSegments() != 1 || e.GetDeleted().GetBytes() != 100 || e.GetUploaded().GetSegments() != 0 {
		t.Errorf("one segment more goes: %v", e)
	}
	if e := diffPlans(topic, advance(20), advance(20), false); e != nil {
		t.Errorf("no change: %v", e)
	}
	if e := diffPlans(topic, tiering.Plan{}, advance(20), false); e.GetDeleted().GetSegments() != 2 ||
		e.GetUploaded().GetBytes() != 100 {
		t.Errorf("all of it: %v", e)
	}
}

func TestPolicyDirectoriesMustBeAbsolute(t *testing.T) {
	for url, ok := range map[string]bool{
		"dir:/shared": true, "dir:shared": false, "s3://logs?region=eu-central-1": true,
	} {
		if _, faults := parseSettings(&v1.PolicySettings{TieringBucket: &url}); (len(faults) == 0) != ok {
			t.Errorf("%s: got %v, want no fault: %t", url, faults, ok)
		}
	}
}

func TestSampleOfAnEndlessTopicIsBounded(t *testing.T) {
	s := New(Deps{Fetch: func(context.Context, *v1.FetchRequest) (*v1.FetchResponse, error) {
		return &v1.FetchResponse{Records: []*v1.FetchedRecord{{}, {Key: &v1.Payload{Form: &v1.Payload_Data{}}}}}, nil
	}})
	out := &v1.CompactionEstimate{}
	s.sampleTopic(t.Context(), "t", out)
	if out.Complete || out.SampledRecords != 2*samplePages || out.SupersededRecords != samplePages-1 {
		t.Fatalf("got %+v, want an incomplete sample of the first pages", out)
	}
}
