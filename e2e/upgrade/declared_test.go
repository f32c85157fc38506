package upgrade

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/partition"
)

// The formats of feature levels 16 to 18: the topic "held" has a hold, and "accounts" has a reused
// name, a partitioner, declared settings, nulls and a shadow tombstone. Its Kafka group belongs to
// a user with a password and a certificate. Lower levels allow neither of their names.

const (
	declaredLevel   = 18
	accountsGroup   = "team/app größe"
	accountsUser    = "Svc/accounts=eu,1"
	testPassword    = "pä55.word.1"
	accountsRecords = 4 // for native consumers, which do not receive the shadow tombstone
)

var declared = map[string]string{
	"message.timestamp.type": "LogAppendTime", "min.compaction.lag.ms": "3600000", "segment.ms": "60000",
}

// releasedAccounts is what the release reported about these topics.
type releasedAccounts struct {
	// Kafka has the records of "accounts", and the commits of its group.
	Kafka   []string
	HoldEnd time.Time
}

func listMechanisms(password string) []sasl.Mechanism {
	auth := scram.Auth{User: accountsUser, Pass: password}
	return []sasl.Mechanism{
		auth.AsSha256Mechanism(), auth.AsSha512Mechanism(),
		plain.Auth{User: accountsUser, Pass: password}.AsMechanism(),
	}
}

func describeTopic(t *testing.T, c *client.Client, name string) *v1.Topic {
	t.Helper()
	return testcluster.Call(t, c.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name}).GetTopic()
}

func writeAccountsUser(t *testing.T, b *broker, binary string) {
	t.Helper()
	testcluster.Call(t, connectAs(t, b, testKey(bootstrapKey)).Access().PutUser, &v1.PutUserRequest{User: &v1.User{
		Name: accountsUser, Certificates: &v1.Certificates{Subjects: []string{`CN=accounts,O=Acme\, Inc.`}},
		Grants: &v1.Grants{Read: []string{"accounts"}, Group: []string{access.EscapeGroup(accountsGroup)}},
	}})
	key, password := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "password")
	if err := errors.Join(
		os.WriteFile(key, []byte(testKey(bootstrapKey)), 0o600), os.WriteFile(password, []byte(testPassword), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	b.malachi(binary, "--key-file", key, "password", "set", accountsUser, "--file", password)
}

func writeAccounts(t *testing.T, b *broker, binary string) *releasedAccounts {
	t.Helper()
	c, key := connect(t, "none", b), []byte("k")
	for (partition.Topic{Count: 2, Partitioner: partition.Murmur2}).HomeOf(key) == 0 {
		key = append(key, 'k')
	}
	produce := func(r client.Record) {
		if err := connect(t, "none", b).Produce(t.Context(), "accounts", r); err != nil {
			t.Fatal(err)
		}
	}
	create := &v1.CreateTopicRequest{Name: "accounts", KafkaPartitions: 1, Partitioner: "murmur2", Overrides: declared}
	testcluster.Call(t, c.Admin().CreateTopic, create)
	produce(client.Record{Value: []byte("of the deleted topic")})
	b.malachi(binary, "topic", "delete", "accounts", "--yes")
	testcluster.Call(t, c.Admin().CreateTopic, create)
	produce(client.Record{Key: key, Value: []byte("moved")})
	testcluster.Call(t, c.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: "accounts", KafkaPartitions: new(int32(2)), Accept: []string{"moved-keys"},
	})
	produce(client.Record{Key: key, Tombstone: true})
	produce(client.Record{Tombstone: true, ToPartition: new(int32(0))})
	produce(client.Record{
		Key: key, Value: []byte("named"), ToPartition: new(int32(1)),
		Headers: []client.Header{{Key: "null"}, {Key: "empty", Value: []byte{}}}, NullHeaders: true,
	})

	writeAccountsUser(t, b, binary)
	member := openKafka(t, b, kgo.SASL(listMechanisms(testPassword)[0]),
		kgo.ConsumerGroup(accountsGroup), kgo.ConsumeTopics("accounts"), kgo.DisableAutoCommit())
	defer member.Close()
	pollAccounts(t, member)
	if err := member.CommitUncommittedOffsets(t.Context()); err != nil {
		t.Fatal(err)
	}

	// The limit is never reached, so the topic is the same after the hold has ended.
	b.malachi(binary, "policy", "create", "held", "--retention-max-bytes", "1GiB")
	b.malachi(binary, "topic", "create", "held", "--policy", "held", "--deletion-protection")
	testcluster.Call(t, c.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name:     "held",
		Settings: &v1.PolicySettings{RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: 1 << 29}}},
	})
	end := describeTopic(t, c, "held").GetHoldEndTime()
	if end == nil {
		t.Fatal("the change is not held")
	}
	return &releasedAccounts{Kafka: describeAccounts(t, b), HoldEnd: end.AsTime()}
}

func pollAccounts(t *testing.T, k *kgo.Client) (records []*kgo.Record) {
	t.Helper()
	for len(records) < accountsRecords+1 {
		fetches := k.PollFetches(t.Context())
		if err := fetches.Err(); err != nil {
			t.Fatal(err)
		}
		records = append(records, fetches.Records()...)
	}
	return records
}

// describeAccounts returns a sorted line for each record and commit that a Kafka client sees.
func describeAccounts(t *testing.T, b *broker, options ...kgo.Opt) (lines []string) {
	t.Helper()
	k := openKafka(t, b, append(options, kgo.ConsumeTopics("accounts"))...)
	defer k.Close()
	show := func(b []byte) string {
		if b == nil {
			return "null"
		}
		return fmt.Sprintf("'%s'", b)
	}
	for _, r := range pollAccounts(t, k) {
		line := fmt.Sprintf("%d@%d %s=%s at %d of type %d", r.Partition, r.Offset, show(r.Key), show(r.Value),
			r.Timestamp.UnixMilli(), r.Attrs.TimestampType())
		for _, h := range r.Headers {
			line += fmt.Sprintf(", %s=%s", h.Key, show(h.Value))
		}
		lines = append(lines, line)
	}
	res, err := (&kmsg.OffsetFetchRequest{Group: accountsGroup}).RequestWith(t.Context(), k)
	if err != nil {
		t.Fatal(err)
	}
	for _, topic := range res.Topics {
		for _, p := range topic.Partitions {
			lines = append(lines, fmt.Sprintf("commit %d@%d", p.Partition, p.Offset))
		}
	}
	slices.Sort(lines)
	return lines
}

// checkPassword needs the enforce mode, in which PLAIN is checked too.
func checkPassword(t *testing.T, b *broker, want *releasedAccounts) {
	t.Helper()
	for i, m := range listMechanisms(testPassword) {
		if err := openKafka(t, b, kgo.SASL(m)).Ping(t.Context()); err != nil {
			t.Fatalf("%s: got %v, want no error", m.Name(), err)
		}
		checkRefused(t, b, listMechanisms("wrong")[i])
	}
	// The user may read the topic, but has no consume grant, so it sees no commits.
	isCommit := func(line string) bool { return strings.HasPrefix(line, "commit") }
	records := slices.DeleteFunc(slices.Clone(want.Kafka), isCommit)
	if got := describeAccounts(t, b, kgo.SASL(listMechanisms(testPassword)...)); !slices.Equal(got, records) {
		t.Errorf("the user sees %q, want %q", got, records)
	}
}

func checkRefused(t *testing.T, b *broker, m sasl.Mechanism) {
	t.Helper()
	if err := openKafka(t, b, kgo.SASL(m)).Ping(t.Context()); !errors.Is(err, kerr.SaslAuthenticationFailed) {
		t.Errorf("%s is not refused: %v", m.Name(), err)
	}
}

func checkAccounts(t *testing.T, b *broker, c *client.Client, want *releasedAccounts) {
	t.Helper()
	topic := describeTopic(t, c, "accounts")
	if !maps.Equal(topic.GetOverrides(), declared) || topic.GetPartitioner() != "murmur2" {
		t.Errorf("the topic has lost settings: %v", topic)
	}
	if got := describeAccounts(t, b); !slices.Equal(got, want.Kafka) {
		t.Errorf("a Kafka client sees %q, want %q", got, want.Kafka)
	}
	reader, err := c.Consume("accounts", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	count := 0
	for _, failure := range reader.Records(t.Context()) {
		count, err = count+1, errors.Join(err, failure)
	}
	if err != nil || count != accountsRecords {
		t.Errorf("a native consumer read %d records, want %d: %v", count, accountsRecords, err)
	}
	// In an archive that is older than a day, the hold has ended.
	end := describeTopic(t, c, "held").GetHoldEndTime()
	if time.Now().Before(want.HoldEnd) && end.AsTime().Before(want.HoldEnd) {
		t.Errorf("the hold ends at %v, want %v", end, want.HoldEnd)
	}
}
