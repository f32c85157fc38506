package upgrade

import (
	"encoding/json"
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

var freeze = flag.String("freeze", "",
	"the binary of a release, whose data directories TestFreeze writes to testdata")
var frozenVersion = flag.String("version", "", "the version number of the -freeze binary")

// written is how many records the frozen topics hold. The first two thirds of each are in the
// bucket, and of "cold" nowhere else.
var written = map[string]int{"orders": 300, "bills": 150, "cold": 90}

const keys = 7

// record is the n-th of a topic.
func record(topic string, n int) client.Record {
	return client.Record{
		Key: fmt.Appendf(nil, "key-%d", n%keys), Value: fmt.Appendf(nil, "%s %d", topic, n),
		Headers: []client.Header{{Key: "n", Value: strconv.AppendInt(nil, int64(n), 10)}},
	}
}

// releasedState is the cluster state that the release reported after its last write.
type releasedState struct {
	Topics, Policies []json.RawMessage
	// Cursor points past the first third of "orders", which Read describes.
	Cursor string
	Read   int
	// Level is the feature level; absent means 1. From level 3 on, see elastic_test.go.
	Level int32
	// Vnodes is set from level 5 on, and Access from level 6 on.
	Vnodes []json.RawMessage
	Access *releasedAccess
	// Accounts is set from level 18 on.
	Accounts *releasedAccounts
	// KeyCursor is set from level 22 on.
	KeyCursor string
	// KeysCursor is set from level 23 on.
	KeysCursor string
}

func toJSON(t *testing.T, m proto.Message) json.RawMessage {
	t.Helper()
	b, err := protojson.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func ask(t *testing.T, c *client.Client) (s releasedState) {
	t.Helper()
	topics, err := c.Admin().ListTopics(t.Context(), &v1.ListTopicsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	policies, err := c.Admin().ListPolicies(t.Context(), &v1.ListPoliciesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range topics.GetTopics() {
		p.MetaVersion = 0 // increases in the background
		// Text for people may be reworded, and a hold ends.
		p.Keeps, p.Warnings, p.HoldEndTime = "", nil, nil
		s.Topics = append(s.Topics, toJSON(t, p))
	}
	for _, p := range policies.GetPolicies() {
		s.Policies = append(s.Policies, toJSON(t, p))
	}
	return s
}

// TestFreeze generates the archives in testdata.
func TestFreeze(t *testing.T) {
	if *freeze == "" {
		t.Skip("makes the frozen directories of a release: see testdata/README.md")
	}
	t.Setenv("MALACHI_DATA", "/proc/self/cwd/data") // the Raft log records its absolute path
	t.Setenv("MALACHI_DELETE_GRACE", century.String())
	for _, end := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		b := newSingle(t, *freeze)
		b.FoldSegments, b.FoldAfter = 2, time.Second
		t.Setenv("MALACHI_KAFKA_SESSION_TIMEOUT", "10m") // a frozen member outlasts the test that opens it
		b.Kafka = testport.Reserve(t, 1)[0]
		t.Setenv("MALACHI_ADMIN_KEYS", hashTestKey(t, bootstrapKey))
		b.Start()
		setAccess(t, connectAs(t, b, testKey(bootstrapKey)), &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN})
		b.malachi(*freeze, "policy", "create", "cold", "--local-retention-max-age", "0s")
		b.malachi(*freeze, "policy", "create", "keep", "--segment-max-bytes", "64KiB", "--segment-max-age", "2h",
			"--retention-max-age", "off", "--retention-max-bytes", "1GiB",
			"--tiering-delay", "1s", "--spread-by", "rack")
		b.malachi(*freeze, "topic", "create", "orders", "--ranges", "4")
		b.malachi(*freeze,
			"topic", "create", "bills", "--policy", "keep", "--label", "team=payments", "--deletion-protection")
		b.malachi(*freeze, "topic", "create", "cold", "--policy", "cold")
		b.malachi(*freeze, "topic", "create", "gone")
		write := func(topic string, from, to int) {
			for i, compression := range []string{"none", "s2", "zstd"} {
				c := connect(t, compression, b)
				for n := from + (to-from)*i/3; n < from+(to-from)*(i+1)/3; n++ {
					if err := c.ProduceAsync(t.Context(), topic, record(topic, n), func(r client.Result) {
						if r.Err != nil {
							t.Error(r.Err)
						}
					}); err != nil {
						t.Fatal(err)
					}
				}
				if err := c.Flush(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
		}
		for topic, n := range written {
			write(topic, 0, n*2/3)
		}
		write("gone", 0, 30)
		writeElasticTopic(t, b, *freeze)
		writeFoldedTopic(t, b, *freeze)
		writeKeyedTopics(t, b, *freeze)
		accounts := writeAccounts(t, b, *freeze)
		writeTransactions(t, b)
		writeTypedTopics(t, b, *freeze)
		importSchema(t, b)
		writeDocuments(t, b, *freeze)
		writeMirrors(t, b)
		writeLatecomers(t, b)
		writeVisits(t, b)
		keyCursor := writeJobs(t, b, *freeze)
		writeInheritedHold(t, b, *freeze)
		writeDeletedTopics(t, b, *freeze)
		keysCursor := writeRooms(t, b, *freeze)
		splitVnode(t, b, *freeze)
		b.malachi(*freeze, "tiering", "flush")
		c := connect(t, "none", b)
		testwait.Until(t, "the copies of what is cold are gone", func() bool {
			res, err := c.Admin().ListSegments(t.Context(), &v1.ListSegmentsRequest{Topic: "cold"})
			return err == nil && slices.ContainsFunc(res.GetSegments(), func(s *v1.Segment) bool {
				return s.GetObject() != nil && len(s.GetReplicas()) == 0
			})
		})
		b.malachi(*freeze, "topic", "delete", "gone", "--yes")
		for topic, n := range written {
			write(topic, n*2/3, n)
		}
		sendBatch(t, b, 2, elasticRecords, elasticRecords+keys) // the open segments begin with a producer table
		writePlacedAppend(t, b)
		writeDocument(t, c, lastDocument)
		copyRecord(t, c, "copying", 1)
		writeVisit(t, b, len(visitCodecs)-1)
		s := ask(t, c)
		s.KeyCursor, s.KeysCursor = keyCursor, keysCursor
		s.Level, s.Vnodes, s.Accounts = readLevel(t, c), describeVnodes(t, c), accounts
		reader, err := c.Consume("orders", client.ConsumeConfig{MaxRecords: 10, ExitAtEnd: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, err := range reader.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			if s.Read++; s.Read == written["orders"]/3 {
				break
			}
		}
		s.Cursor = reader.Cursor()
		s.Access = writeUsers(t, b)
		awaitBackupOfUsers(t, b)
		b.Signal(end)
		b.Wait()
		name := map[syscall.Signal]string{syscall.SIGTERM: "-stopped", syscall.SIGKILL: "-killed"}[end]
		packWithState(t, *frozenVersion+name, b.Dir, s)
	}
}

// listFrozen returns the versions that have archives: the releases, and commits between two.
func listFrozen() (versions []string) {
	for _, r := range releases {
		versions = append(versions, r.version)
	}
	return append(versions, "0.5.0-dev-dc2f906d", "0.5.0-dev-e810fa38")
}

// frozen extracts an archived data directory and loads its expected state.
func frozen(t *testing.T, name string) (dir string, s releasedState) {
	t.Helper()
	dir = unpackWithState(t, name, &s)
	return dir, s
}

// checkContains checks recursively that got contains want. A later version may add fields.
func checkContains(t *testing.T, what string, got, want []json.RawMessage) {
	t.Helper()
	if len(got) != len(want) {
		t.Errorf("%d %s, there were %d", len(got), what, len(want))
		return
	}
	for i := range want {
		var g, w any
		if err := json.Unmarshal(got[i], &g); err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(want[i], &w); err != nil {
			t.Fatal(err)
		}
		if !within(g, w) {
			t.Errorf("%s: %s\nwas %s", what, got[i], want[i])
		}
	}
}

func within(got, want any) bool {
	w, ok := want.(map[string]any)
	if !ok {
		return fmt.Sprint(got) == fmt.Sprint(want)
	}
	g, ok := got.(map[string]any)
	for k, v := range w {
		ok = ok && within(g[k], v)
	}
	return ok
}

// read reads a topic to its end: each record once, whole, and those of a key in order. It returns
// how many there are, and the lowest n.
func read(t *testing.T, c *client.Client, topic string, from client.Start) (count, first int) {
	t.Helper()
	reader, err := c.Consume(topic, client.ConsumeConfig{From: from, ExitAtEnd: true, FailOnGap: true})
	if err != nil {
		t.Fatal(err)
	}
	last := map[string]int{}
	for r, err := range reader.Records(t.Context()) {
		if err != nil {
			t.Fatalf("read %s: %v", topic, err)
		}
		n, err := strconv.Atoi(string(r.Headers[0].Value))
		if want := record(topic, n); err != nil || string(r.Key) != string(want.Key) ||
			string(r.Value) != string(want.Value) {
			t.Fatalf("%s holds %q: %q, %v", topic, r.Key, r.Value, err)
		}
		if before, ok := last[string(r.Key)]; ok && n != before+keys {
			t.Fatalf("%s: of key %s, record %d follows %d", topic, r.Key, n, before)
		}
		last[string(r.Key)] = n
		if count == 0 || n < first {
			first = n
		}
		count++
	}
	return count, first
}

// The archives cover both graceful shutdowns and crashes.
func TestOpensReleasedDataDirs(t *testing.T) {
	inv.Covers(t, "INV-O8")
	binary := testhost.Binary(t)
	var names []string
	for _, version := range listFrozen() {
		names = append(names, version+"-stopped", version+"-killed")
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Setenv("MALACHI_PRODUCER_EXPIRY", "876000h") // however old the archive is
			dir, before := frozen(t, name)
			b := newSingle(t, binary)
			b.Dir, b.Kafka = dir, testport.Reserve(t, 1)[0]
			b.Start()
			if before.Level >= declaredLevel {
				checkPassword(t, b, before.Accounts)
			}
			if before.Level >= 6 {
				checkUsers(t, b, before.Access)
			}
			c := connect(t, "s2", b)
			now := ask(t, c)
			checkContains(t, "topics", now.Topics, before.Topics)
			checkContains(t, "policies", now.Policies, before.Policies)
			for topic, n := range written {
				if got, first := read(t, c, topic, client.Earliest()); got != n || first != 0 {
					t.Errorf("%s holds %d records from %d on, %d were written", topic, got, first, n)
				}
			}
			if got, _ := read(t, c, "orders", client.Cursor(before.Cursor)); got != written["orders"]-before.Read {
				t.Errorf("read %d records after the release's cursor, want %d", got, written["orders"]-before.Read)
			}
			if err := c.Produce(t.Context(), "bills", record("bills", written["bills"])); err != nil {
				t.Fatal(err)
			}
			if got, _ := read(t, c, "bills", client.Earliest()); got != written["bills"]+1 {
				t.Errorf("with one more record there are %d", got)
			}
			if level := readLevel(t, c); level != max(before.Level, int32(storage.FloorLevel)) {
				t.Errorf("the cluster is at level %d, want its own level or the floor", level)
			}
			if before.Level >= 3 {
				if !sendBatch(t, b, 1, elasticRecords/2, elasticRecords) {
					t.Error("the release's producer table does not recognize a repeated batch")
				}
				checkElasticTopic(t, c, elasticRecords+keys)
			}
			if before.Level >= 5 {
				checkContains(t, "vnodes", describeVnodes(t, c), before.Vnodes)
				checkFoldedTopic(t, c, false)
			}
			checkLaterFormats(t, b, c, before, false)
			b.Stop()
		})
	}
}

// TestRestoresReleasedBucket restores the bucket of a release onto an empty broker.
func TestRestoresReleasedBucket(t *testing.T) {
	inv.Covers(t, "INV-O8")
	for _, version := range listFrozen() {
		t.Run(version, func(t *testing.T) { restoreFrozenBucket(t, version) })
	}
}

func restoreFrozenBucket(t *testing.T, version string) {
	binary := testhost.Binary(t)
	dir, before := frozen(t, version+"-killed")
	b := newSingle(t, binary)
	b.Bucket, b.Kafka = b.Bucket+"-of-its-own", testport.Reserve(t, 1)[0]
	b.Start()
	restore := []string{"restore", "--from", "dir:" + filepath.Join(dir, "bucket"), "--yes"}
	if before.Level >= documentsLevel {
		restore = append(restore, "--rewind-groups") // so the positions come from the release's watermark
	}
	b.malachi(binary, restore...)
	c := connect(t, "none", b)
	now := ask(t, c)
	if len(now.Topics) != len(before.Topics) {
		t.Errorf("%d topics of %d: %s", len(now.Topics), len(before.Topics), now.Topics)
	}
	checkContains(t, "policies", settingsOf(t, now.Policies), settingsOf(t, before.Policies))
	for topic, n := range written {
		if got, first := read(t, c, topic, client.Earliest()); got != n*2/3 || first != 0 {
			t.Errorf("%s was restored with %d records from %d, but the bucket had %d", topic, got, first, n*2/3)
		}
	}
	if before.Level >= 3 {
		checkElasticTopic(t, c, elasticRecords)
	}
	if before.Level >= 5 {
		checkFoldedTopic(t, c, true)
	}
	if before.Level >= declaredLevel {
		checkRefused(t, b, listMechanisms(testPassword)[0]) // only an admin key opens the backup of the users
	}
	checkLaterFormats(t, b, c, before, true)
}

// checkLaterFormats checks what the releases since 0.4.0 have added.
func checkLaterFormats(t *testing.T, b *broker, c *client.Client, before releasedState, restored bool) {
	t.Helper()
	// Until then, the broker refuses an undelete and postpones whatever deletes data.
	testwait.Until(t, "the broker has corrected its timestamps for the archive's age", func() bool {
		status, err := c.Admin().GetTieringStatus(t.Context(), &v1.GetTieringStatusRequest{})
		return err == nil && status.GetClock() == ""
	})
	if before.Level >= keyedLevel {
		checkKeyedTopics(t, b, c, restored)
	}
	if before.Level >= declaredLevel {
		checkAccounts(t, b, c, before.Accounts)
	}
	if before.Level >= transactionsLevel {
		checkTransactions(t, b, c, restored)
	}
	if before.Level >= schemasLevel {
		checkTypedTopics(t, b, c)
	}
	if before.Level >= importedGUIDLevel {
		checkImportedSchema(t, b)
	}
	if before.Level >= documentsLevel {
		checkDocuments(t, b, c, restored)
	}
	if before.Level >= mirrorsLevel {
		checkMirrors(t, b, c, restored)
	}
	if before.Level >= visitsLevel {
		checkVisits(t, b, c, restored)
		checkJobs(t, b, c, before.KeyCursor)
		checkInheritedHold(t, c)
	}
	if before.Level >= roomsLevel {
		checkRooms(t, b, c, before.KeysCursor)
	}
	// A restore brings back no checkpoints, counts of late records or deleted topics.
	if before.Level >= visitsLevel && !restored {
		checkLatecomers(t, c)
		checkDeletedTopics(t, b, c)
	}
}

// settingsOf returns each policy's name and explicit settings.
func settingsOf(t *testing.T, policies []json.RawMessage) (out []json.RawMessage) {
	t.Helper()
	for _, p := range policies {
		var keep struct {
			Name     string                     `json:"name"`
			Settings map[string]json.RawMessage `json:"settings"`
		}
		if err := json.Unmarshal(p, &keep); err != nil {
			t.Fatal(err)
		}
		if keep.Name == "default" { // a restore leaves its factor to the new cluster
			delete(keep.Settings, "replicationFactor")
		}
		b, err := json.Marshal(keep)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, b)
	}
	return out
}
