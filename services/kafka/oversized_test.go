package kafka

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage"
)

func serveNothing[Request, Response any](context.Context, *Call, Request, Response) error { return nil }

func TestOversizedCommitFailsInEachPartition(t *testing.T) {
	plain := &kmsg.OffsetCommitRequest{Group: "g", MemberID: "m", InstanceID: new("i")}
	transactional := &kmsg.TxnOffsetCommitRequest{TransactionalID: "x", Group: "g", MemberID: "m"}
	note := new(strings.Repeat("x", 4<<10))
	for _, name := range []string{"a", "b"} {
		first := kmsg.OffsetCommitRequestTopic{Topic: name, TopicID: [16]byte{name[0]}}
		second := kmsg.TxnOffsetCommitRequestTopic{Topic: name, TopicID: first.TopicID}
		for p := range int32(32) {
			first.Partitions = append(first.Partitions,
				kmsg.OffsetCommitRequestTopicPartition{Partition: p, Metadata: note})
			second.Partitions = append(second.Partitions,
				kmsg.TxnOffsetCommitRequestTopicPartition{Partition: p, Metadata: note})
		}
		plain.Topics = append(plain.Topics, first)
		transactional.Topics = append(transactional.Topics, second)
	}
	s, code := newServer(), kerr.UnsupportedVersion // that of fillRefusal
	Register(s, API{Min: 1, Max: plain.MaxVersion(), TooLarge: code},
		serveNothing[*kmsg.OffsetCommitRequest, *kmsg.OffsetCommitResponse])
	Register(s, API{Max: transactional.MaxVersion(), TooLarge: code},
		serveNothing[*kmsg.TxnOffsetCommitRequest, *kmsg.TxnOffsetCommitResponse])
	for _, req := range []kmsg.Request{plain, transactional} {
		api := s.apis[kmsg.Key(req.Key())]
		for version := api.Min; version <= api.Max; version++ {
			got := exchange(t, s, req, version)
			want := req.ResponseKind()
			fillRefusal(reflect.ValueOf(req).Elem(), reflect.ValueOf(want).Elem(), nil)
			if !bytes.Equal(got.AppendTo(nil), want.AppendTo(nil)) {
				t.Errorf("%s, version %d: got %+v", api.route, version, got)
			}
		}
		b := format(req, api.Max)
		for size, want := range map[int]error{len(b) - 100: ErrMalformed, 9 << 20: storage.ErrTooLarge} {
			binary.BigEndian.PutUint32(b, uint32(size))
			if written, err := play(t, s, b); written > 0 || !errors.Is(err, want) {
				t.Errorf("%s of %d bytes: got %v, want %v", api.route, size, err, want)
			}
		}
	}
}
