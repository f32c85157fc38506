package batch

import (
	"bytes"

	"github.com/malachilog/malachi/storage"
)

// shadowMagic precedes the key in the value of a shadow tombstone's control record.
const shadowMagic = "MSHD"

// BuildShadow returns a shadow tombstone: a control batch that only Kafka consumers receive, as a
// tombstone of key. It belongs to the partition at a position, and is valid while the topic has the
// given partition epoch, which must not be 0. Decoder returns it as a tombstone.
func BuildShadow(key []byte, now storage.Time, at storage.Position, epoch uint32) ([]byte, error) {
	var b Builder
	if err := b.Add(&Record{Value: append([]byte(shadowMagic), key...), Time: now}, at); err != nil {
		return nil, err
	}
	return b.Build(nil, Options{Kind: KindControl, Epoch: epoch})
}

// IsShadow reports whether the batch comes from BuildShadow.
func (h *Header) IsShadow() bool { return h.Kind == KindControl && h.Epoch != 0 }

// convertShadow replaces the control record of a shadow tombstone by what it stands for.
func convertShadow(r *Record) {
	if key, ok := bytes.CutPrefix(r.Value, []byte(shadowMagic)); ok {
		*r = Record{Key: key, Time: r.Time, Tombstone: true}
	}
}
