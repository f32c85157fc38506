package kafka

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// lengthen adds a byte to the compact string s of a frame, which kmsg would refuse to encode.
func lengthen(frame []byte, s string) []byte {
	compact := func(s string) []byte { return append(binary.AppendUvarint(nil, uint64(len(s)+1)), s...) }
	frame = bytes.Replace(frame, compact(s), compact(s+"x"), 1)
	binary.BigEndian.PutUint32(frame, uint32(len(frame)-4))
	return frame
}

func TestOverlongStringInARequestReachesNoHandler(t *testing.T) {
	type request = kmsg.ConsumerGroupHeartbeatRequest
	s, served := newServer(), 0
	Register(s, API{Max: 1}, func(context.Context, *Call, *request, *kmsg.ConsumerGroupHeartbeatResponse) error {
		served++
		return nil
	})
	longest := strings.Repeat("x", maxStringBytes)
	for field, req := range map[string]*request{
		"group":   {Group: longest},
		"pattern": {Group: "g", SubscribedTopicRegex: &longest},
		"topic":   {Group: "g", SubscribedTopicNames: []string{"t", longest}},
	} {
		served = 0
		if _, err := play(t, s, format(req, 1)); served != 1 {
			t.Errorf("the longest %s: served %d requests (%v), want 1", field, served, err)
		}
		served = 0
		if _, err := play(t, s, lengthen(format(req, 1), longest)); served != 0 || !errors.Is(err, errLongString) {
			t.Errorf("an overlong %s: served %d requests and got %v, want none and %v",
				field, served, err, errLongString)
		}
	}
}

func TestOverlongStringInAResponseClosesTheConnection(t *testing.T) {
	s := newServer()
	list := func(_ context.Context, _ *Call, _ *kmsg.ListGroupsRequest, res *kmsg.ListGroupsResponse) error {
		res.Groups = []kmsg.ListGroupsResponseGroup{{Group: strings.Repeat("x", maxStringBytes+1)}}
		return nil
	}
	Register(s, API{}, list)
	written, err := play(t, s, format(&kmsg.ListGroupsRequest{}, 0))
	if written != 0 || !errors.Is(err, errLongString) {
		t.Errorf("wrote %d bytes and got %v, want none and %v", written, err, errLongString)
	}
}
