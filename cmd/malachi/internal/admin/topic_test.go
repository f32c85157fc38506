package admin

import (
	"testing"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestLabelUpdateIsRetriedOnlyAfterUnrelatedChanges(t *testing.T) {
	for name, c := range map[string]struct {
		expect uint64
		now    *v1.Topic
		sends  int
	}{
		"a new segment":      {now: &v1.Topic{Uid: "a", MetaVersion: 2}, sends: 2},
		"other labels":       {now: &v1.Topic{Uid: "a", MetaVersion: 2, Labels: map[string]string{"x": ""}}, sends: 1},
		"another topic":      {now: &v1.Topic{Uid: "b", MetaVersion: 2}, sends: 1},
		"another conflict":   {now: &v1.Topic{Uid: "a", MetaVersion: 1}, sends: 1},
		"the user's version": {expect: 1, now: &v1.Topic{Uid: "a", MetaVersion: 2}, sends: 1},
	} {
		topic, sends := &v1.Topic{Uid: "a", MetaVersion: 1}, 0
		req := &v1.UpdateTopicRequest{ExpectMetaVersion: c.expect}
		describe := func() (*v1.DescribeTopicResponse, error) { return &v1.DescribeTopicResponse{Topic: topic}, nil }
		send := func() (*v1.UpdateTopicResponse, error) {
			topic, sends = c.now, sends+1
			if req.GetExpectMetaVersion() != 2 {
				return nil, &client.Error{Reason: v1.Reason_CONFLICT}
			}
			return &v1.UpdateTopicResponse{}, nil
		}
		_, err := updateWithLabels(req, map[string]string{"k": "v"}, nil, describe, send)
		if sends != c.sends || (err == nil) != (c.sends == 2) {
			t.Errorf("%s: %d requests, want %d: %v", name, sends, c.sends, err)
		}
	}
}
