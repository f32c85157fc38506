package access

import (
	"bytes"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// One page scans as much as its user may read in more than a minute.
func TestOldCursorDelaysNoOtherPage(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-E3")
	c := startCluster(t, 1)
	c.addTopics("shop.a")
	backend := c.as(c.addUser(&v1.User{
		Name: "pages", Grants: &v1.Grants{Read: []string{"shop.a"}}, Limits: &v1.UserLimits{ReadBytesPerSecond: 10_000},
	}), 0)
	openPage := func(key string) (caller, *v1.Filter) {
		limit := &v1.ReadKeys{Topics: []string{"shop.a"}, Keys: &v1.ReadKeys_Key{Key: textPayload(key)}}
		created, err := backend.CreateToken(t.Context(), &v1.CreateTokenRequest{ReadKeys: limit})
		check(t, err)
		return c.as(created.GetToken(), 0), &v1.Filter{Key: textPayload(key)}
	}
	write := func(key string, size int) {
		r := client.Record{Key: []byte(key), Value: bytes.Repeat([]byte("v"), size)}
		check(t, c.sdk(c.adminKey).Produce(t.Context(), "shop.a", r))
	}
	write("ann", 900_000)
	ann, annsKey := openPage("ann")
	replay := &v1.FetchRequest{Topic: "shop.a", Filter: annsKey}
	check(t, failure(ann.Fetch(t.Context(), replay)))
	_, err := ann.Fetch(t.Context(), replay)
	if err == nil || client.AsError("", err).Reason != v1.Reason_OVERLOADED {
		t.Errorf("a second scan beyond the rate: %v", err)
	}

	bob, bobsKey := openPage("bob")
	stream, err := bob.Subscribe(t.Context(), &v1.SubscribeRequest{Topic: "shop.a", Filter: bobsKey})
	check(t, err)
	check(t, failure(stream.Receive()))
	write("ann", 900_000)
	write("bob", 10)
	for message := (&v1.SubscribeResponse{}); len(message.GetPage().GetRecords()) == 0; {
		message, err = stream.Receive()
		check(t, err)
	}
	check(t, failure(backend.Fetch(t.Context(), &v1.FetchRequest{Topic: "shop.a", Filter: bobsKey})))
}
