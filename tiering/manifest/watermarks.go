package manifest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/watermark"
)

const watermarkSuffix = ".watermark"

// WatermarkRef names a watermark of a whole cluster.
type WatermarkRef struct {
	Cluster storage.ClusterID
	Time    storage.Time
	// Complete is the time until which its writer knew all records to be uploaded, or 0. It is for
	// the status only: a restore trusts nothing but the objects.
	Complete storage.Time
}

func watermarkPrefix(c storage.ClusterID) string { return c.String() + "/w1/" }

// Key returns the object key. Newer watermarks sort first, so that a short listing finds them even
// in a copy of the bucket that never deletes.
func (r WatermarkRef) Key() string {
	return fmt.Sprintf("%s%019d-%d%s",
		watermarkPrefix(r.Cluster), math.MaxInt64-int64(r.Time), int64(r.Complete), watermarkSuffix)
}

// ListWatermarks returns up to limit of a cluster's watermarks, newest first.
func ListWatermarks(ctx context.Context, b objectstore.Bucket, c storage.ClusterID, limit int) ([]WatermarkRef, error) {
	var out []WatermarkRef
	err := objectstore.Each(ctx, b, watermarkPrefix(c), func(o objectstore.Info) error {
		var inverted, complete int64
		_, err := fmt.Sscanf(strings.TrimPrefix(o.Key, watermarkPrefix(c)), "%d-%d", &inverted, &complete)
		ref := WatermarkRef{c, storage.Time(math.MaxInt64 - inverted), storage.Time(complete)}
		if err == nil && ref.Time > 0 && ref.Key() == o.Key {
			out = append(out, ref)
		}
		if len(out) == limit {
			return errPageFull
		}
		return nil
	})
	if err != nil && !errors.Is(err, errPageFull) {
		return nil, fmt.Errorf("list watermarks: %w", err)
	}
	return out, nil
}

func flushPrefix(c storage.ClusterID) string { return c.String() + "/f1/" }

// FlushKey returns the key of the watermark that a topic's last flush has left.
func FlushKey(c storage.ClusterID, topic storage.TopicUID) string {
	return flushPrefix(c) + topic.String() + watermarkSuffix
}

// ListFlushed returns the topics that have an object at their FlushKey.
func ListFlushed(ctx context.Context, b objectstore.Bucket, c storage.ClusterID) (out []storage.TopicUID, err error) {
	err = listKeys(ctx, b, flushPrefix(c), func(key string) {
		uid, err := storage.ParseTopicUID(strings.TrimSuffix(strings.TrimPrefix(key, flushPrefix(c)), watermarkSuffix))
		if err == nil && FlushKey(c, uid) == key {
			out = append(out, uid)
		}
	})
	return out, err
}

// WriteWatermark stores w durably. It may overwrite another, because every watermark stays true.
// Errors: storage.ErrTooLarge, or objectstore's.
func WriteWatermark(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID, key string, w *watermark.Watermark,
) error {
	file, err := encodeWatermark(c, w)
	if err == nil {
		_, err = b.Put(ctx, key, objectstore.ContentOf(file), objectstore.PutOptions{Metadata: true})
	}
	if err != nil {
		return fmt.Errorf("write watermark: %w", err)
	}
	return nil
}

// ReadWatermark returns a watermark and the size of its object. Errors: objectstore.ErrNotFound,
// storage.ErrCorrupt, storage.ErrNewerFormat, or objectstore's.
func ReadWatermark(
	ctx context.Context, b objectstore.Bucket, c storage.ClusterID, key string,
) (w *watermark.Watermark, size int, err error) {
	file, err := readFile(ctx, b, key)
	if err == nil {
		w, err = decodeWatermark(c, file)
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read watermark %s: %w", key, err)
	}
	return w, len(file), nil
}

func encodeWatermark(c storage.ClusterID, w *watermark.Watermark) ([]byte, error) {
	p := &intrav1.Watermark{ClusterId: c[:], Time: int64(w.Time)}
	for i := range w.Topics {
		t := &w.Topics[i]
		topic := &intrav1.WatermarkTopic{
			Uid: t.UID[:], Name: t.Name, Transactions: t.Transactions, Elsewhere: t.Elsewhere, Pending: t.Pending,
			Groups: t.Groups,
		}
		for _, r := range t.Ranges {
			topic.Ranges = append(topic.Ranges, &intrav1.WatermarkRange{
				Timeline: uint64(r.ID.Timeline), Seq: r.ID.Seq, End: uint64(r.End), Floor: uint64(r.Floor),
			})
		}
		p.Topics = append(p.Topics, topic)
	}
	return encodeFile(formatVersion, kindWatermark, p)
}

func decodeWatermark(c storage.ClusterID, file []byte) (*watermark.Watermark, error) {
	var p intrav1.Watermark
	if err := decodeFile(file, kindWatermark, &p); err != nil {
		return nil, err
	}
	d, w := &decoder{}, &watermark.Watermark{Time: storage.Time(p.Time)}
	for i, topic := range p.Topics {
		t := watermark.Topic{
			UID: d.id(topic.Uid), Name: topic.Name, Transactions: topic.Transactions, Elsewhere: topic.Elsewhere,
			Pending: topic.Pending, Groups: topic.Groups,
		}
		if len(t.Name) > MaxName || (i > 0 && watermark.CompareTopics(w.Topics[i-1], t) >= 0) {
			return nil, corrupt("topic %s of a watermark is out of order, or its name is too long", t.UID)
		}
		for _, r := range topic.Ranges {
			id := storage.RangeID{Topic: t.UID, Timeline: storage.Timeline(r.Timeline), Seq: r.Seq}
			t.Ranges = append(t.Ranges, watermark.Range{ID: id, End: storage.End(r.End), Floor: storage.End(r.Floor)})
			d.hasInvalidField = d.hasInvalidField || r.Floor > r.End
		}
		w.Topics = append(w.Topics, t)
	}
	if d.id(p.ClusterId) != c || d.hasInvalidField || w.Time <= 0 {
		return nil, corrupt("malformed watermark")
	}
	return w, nil
}
