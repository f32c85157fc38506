package upgrade

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	connectrpc "connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The formats of feature level 23:
//
//   - "rooms" has a cursor of several keys, a size with a unit, and the defaults of a conversion.
//   - "revived" is undeleted and adopted.
//   - The policy "latest" has an implied retention.
//   - A subject's tokens are revoked, and the bucket has a backup of the users.

const (
	roomsLevel     = 23
	revivedRecords = 10
)

// followRooms returns the values of the next page of the keys "a" and "b", and the cursor after it.
func followRooms(t *testing.T, b *broker, cursor string) (values []string, next string) {
	t.Helper()
	req := &v1.FollowRequest{Topic: "rooms", Cursor: cursor, Encoding: v1.Encoding_TEXT, MaxRecords: 1}
	if cursor == "" {
		req.Last = 1
	}
	for _, key := range []string{"a", "b"} {
		req.Keys = append(req.Keys, &v1.Payload{Form: &v1.Payload_Text{Text: key}})
	}
	api := malachiv1connect.NewFeedServiceClient(
		connectrpc.NewClient(connecthttp.NewTransport(http.DefaultClient, b.URL())))
	stream, err := api.Follow(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = stream.Close() }()
	for len(values) == 0 {
		res, err := stream.Receive()
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range res.GetPage().GetRecords() {
			values = append(values, r.GetValue().GetText())
		}
		next = res.GetPage().GetCursor()
	}
	return values, next
}

// writeRooms returns a cursor of two keys, which lies before the last record of "rooms".
func writeRooms(t *testing.T, b *broker, binary string) (keysCursor string) {
	t.Helper()
	c := connect(t, "none", b)
	produce := func(topic string, r client.Record) {
		if err := c.Produce(t.Context(), topic, r); err != nil {
			t.Fatal(err)
		}
	}
	b.malachi(binary, "topic", "create", "rooms")
	b.malachi(binary, "topic", "update", "rooms", "--kafka-partitions", "1", "--yes")
	b.malachi(binary, "topic", "override", "rooms", "max.message.bytes=2MB")
	produce("rooms", client.Record{Key: []byte("a"), Value: []byte("before")})
	_, keysCursor = followRooms(t, b, "")
	produce("rooms", client.Record{Key: []byte("b"), Value: []byte("after")})

	b.malachi(binary, "topic", "create", "revived")
	for n := range revivedRecords {
		produce("revived", record("revived", n))
	}
	b.malachi(binary, "topic", "delete", "revived", "--yes")
	b.malachi(binary, "topic", "undelete", "revived")
	b.malachi(binary, "restore", "adopt", "revived")

	b.malachi(binary, "policy", "create", "latest", "--compaction", "on", "--yes")
	testcluster.Call(t, connectAs(t, b, testKey(bootstrapKey)).Access().RevokeSubject,
		&v1.RevokeSubjectRequest{User: accountsUser, Subject: "bob"})
	return keysCursor
}

func awaitBackupOfUsers(t *testing.T, b *broker) {
	t.Helper()
	admin := connectAs(t, b, testKey(bootstrapKey))
	testwait.Until(t, "the bucket has the current users", func() bool {
		status := testcluster.Call(t, admin.Admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		return status.GetUsersBackup().GetState() == v1.UsersBackupStatus_CURRENT
	})
}

func checkRooms(t *testing.T, b *broker, c *client.Client, keysCursor string) {
	t.Helper()
	if got, _ := followRooms(t, b, keysCursor); !slices.Equal(got, []string{"after"}) {
		t.Errorf("after the cursor of two keys, got %q, want the last record", got)
	}
	if got := describeTopic(t, c, "rooms").GetOverrides()["max.message.bytes"]; got != "2000000" {
		t.Errorf("max.message.bytes is %q, want 2000000", got)
	}
	if got, _ := read(t, c, "revived", client.Earliest()); got != revivedRecords {
		t.Errorf("the undeleted topic has %d records, want %d", got, revivedRecords)
	}
}

func TestRestoresReleasedUsers(t *testing.T) {
	inv.Covers(t, "INV-O8")
	for _, r := range releases {
		if r.level < roomsLevel {
			continue
		}
		t.Run(r.version, func(t *testing.T) {
			dir, before := frozen(t, r.version+"-killed")
			t.Setenv("MALACHI_ADMIN_KEYS", hashTestKey(t, bootstrapKey))
			b := newSingle(t, testhost.Binary(t))
			b.Bucket, b.Kafka = b.Bucket+"-of-its-own", testport.Reserve(t, 1)[0]
			b.Start()
			key := filepath.Join(t.TempDir(), "key")
			if err := os.WriteFile(key, []byte(testKey(bootstrapKey)), 0o600); err != nil {
				t.Fatal(err)
			}
			b.malachi(b.Binary, "--key-file", key, "restore", "--from", "dir:"+filepath.Join(dir, "bucket"), "--yes")
			users := describeUsers(t, connectAs(t, b, testKey(bootstrapKey)))
			checkContains(t, "users", users, withoutVersions(t, before.Access.Users))
			if err := identify(t, b, testKey(revokedKey)); err == nil || !strings.Contains(err.Error(), "key") {
				t.Errorf("the revoked key gets %v, want a refusal", err)
			}
		})
	}
}

// withoutVersions drops the versions of the users, which a restore renumbers.
func withoutVersions(t *testing.T, users []json.RawMessage) (out []json.RawMessage) {
	t.Helper()
	for _, encoded := range users {
		var user v1.User
		if err := protojson.Unmarshal(encoded, &user); err != nil {
			t.Fatal(err)
		}
		user.Version = 0
		out = append(out, toJSON(t, &user))
	}
	return out
}
