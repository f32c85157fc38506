package conformance

import (
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// filtersSelectRecords reads across a split, with an API key and with a token for one record key.
func filtersSelectRecords(t *trial) {
	t.createTopic(1)
	write := func(n int64, key []byte, headers ...client.Header) {
		r := client.Record{Key: key, Value: fmt.Append(nil, n), Headers: headers, Time: time.UnixMilli(n)}
		check(t.T, t.client.Produce(t.Context(), t.topic, r))
	}
	anna, refund := []byte("anna"), []byte("refund")
	write(10, anna, client.Header{Key: "type", Value: refund})
	write(11, []byte{})
	write(12, []byte("annabel"), client.Header{Key: "type", Value: []byte{}})
	ranges, err := t.activeRanges(t.Context(), t.topic)
	check(t.T, err)
	_, err = t.client.Admin().SplitRange(t.Context(), &v1.SplitRangeRequest{Topic: t.topic, Range: ranges[0]})
	check(t.T, err)
	write(20, anna)
	write(30, nil)

	var credential func() string
	mustRead := func(op string, f protocol.Filter, want ...int) {
		t.Helper()
		var l ledger
		spec := protocol.Job{Filter: &f, ExitAtEnd: true, MaxRecords: 1}
		t.start(op, job{Job: spec, handle: l.add, credential: credential}).mustSucceed()
		if !slices.Equal(l.list(), want) {
			t.Errorf("%s with %+v: got %v, want %v", op, f, l.list(), want)
		}
	}
	mustRead("consume", protocol.Filter{KeyPrefix: anna}, 10, 12, 20)
	mustRead("consume", protocol.Filter{KeyPrefix: anna, Contains: []byte("2")}, 12, 20)
	mustRead("consume", protocol.Filter{Headers: []protocol.Header{{Key: "type"}}}, 10, 12)
	mustRead("consume", protocol.Filter{Headers: []protocol.Header{{Key: "type", Value: refund}}}, 10)
	mustRead("consume", protocol.Filter{Headers: []protocol.Header{{Key: "type", Value: []byte{}}}}, 12)
	mustRead("consume", protocol.Filter{FromMs: 11, UntilMs: 20}, 11, 12)
	mustRead("get", protocol.Filter{Key: []byte{}}, 11)
	mustRead("get", protocol.Filter{Key: []byte("ann")})
	mustRead("history", protocol.Filter{Key: []byte("ann")})

	token, err := t.client.Access().CreateToken(t.Context(), &v1.CreateTokenRequest{ReadKeys: &v1.ReadKeys{
		Topics: []string{t.topic}, Keys: &v1.ReadKeys_Key{Key: &v1.Payload{Form: &v1.Payload_Data{Data: anna}}},
	}})
	check(t.T, err)
	credential = token.GetToken
	mustRead("get", protocol.Filter{Key: anna}, 20)
	mustRead("history", protocol.Filter{Key: anna}, 10, 20)
	if t.sdk.name != "go" { // its consumer reads whole batches
		mustRead("consume", protocol.Filter{Key: anna}, 10, 20)
	}
	other := protocol.Job{Filter: &protocol.Filter{Key: []byte("annabel")}}
	t.start("get", job{Job: other, handle: new(ledger).add, credential: credential}).
		mustFail(protocol.Error{Reason: v1.Reason_PERMISSION_DENIED})
}
