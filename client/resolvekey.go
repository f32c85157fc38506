package client

import (
	"context"

	"google.golang.org/protobuf/proto"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// ResolvedKey is the result of ResolveKey.
type ResolvedKey struct {
	// HasEncodedKeys means that the topic's keys have schemas.
	HasEncodedKeys bool
	// Forms are the ways in which the topic stores the key.
	Forms []*malachiv1.KeyForm
	// Last is the key's last record, which can be a tombstone, or nil.
	Last *Record
	// Warnings say why the result may be incomplete, and Gaps are the losses on the way.
	Warnings []*malachiv1.KeyProblem
	Gaps     []Gap
}

// ResolveKey looks up a key in every encoding of a schema registry. It ignores the request's
// encoding, and fails like a call of Admin.
func (c *Client) ResolveKey(ctx context.Context, req *malachiv1.ResolveKeyRequest) (ResolvedKey, error) {
	req = proto.CloneOf(req)
	req.Encoding = malachiv1.Encoding_DATA
	res, err := c.keys.ResolveKey(ctx, req)
	out := ResolvedKey{HasEncodedKeys: res.GetHasEncodedKeys(), Forms: res.GetForms(), Warnings: res.GetWarnings()}
	if res.GetRecord() != nil {
		out.Last = new(fromFetched(res.GetRecord()))
	}
	for _, g := range res.GetGaps() {
		out.Gaps = append(out.Gaps, toGap(g))
	}
	return out, err
}
