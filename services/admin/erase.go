package admin

import (
	"cmp"
	"context"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch/keyforms"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// maxKeySchemaHeaderBytes is ample for a schema's ID and the path of a Protobuf message.
const maxKeySchemaHeaderBytes = 256

// EraseKey starts an erasure. Its errors must not contain the key.
func (s *Service) EraseKey(ctx context.Context, req *v1.EraseKeyRequest) (*v1.EraseKeyResponse, error) {
	key, err := parseErasedKey(req)
	if err != nil {
		return nil, err
	}
	t, err := s.readTopicWithUID(ctx, req.GetTopic(), req.GetUid())
	if err != nil {
		return nil, err
	}
	if req.GetKey() != nil { // its size is known without a scan
		if err := s.checkMarkerSize(ctx, t, key); err != nil {
			return nil, err
		}
	}
	if t, err = s.checkErasure(ctx, t, req); err != nil {
		return nil, err
	}
	out := &v1.EraseKeyResponse{Uid: t.UID.String(), OutOfReach: listOutOfReach(s.deps.ControlPlane.CachedState(), t)}
	out.HasKeySchemaHeader = len(req.GetKeySchemaHeader()) > 0
	selected, warnings, err := s.selectForms(ctx, t, key, req)
	if err != nil {
		return nil, err
	}
	out.Forms, out.Warnings, out.HasSearch = selected.Forms, warnings, selected.NeedsSearch
	keys := compactor.KeysOf(selected.Forms)
	for _, k := range keys {
		if err := s.checkMarkerSize(ctx, t, k.Bytes); err != nil {
			return nil, err
		}
	}
	keys[0].NeedsSearch = selected.NeedsSearch
	if selected.HasHiddenText {
		keys = append(keys, compactor.Key{Bytes: key, IsHidden: true})
	}
	if req.GetDryRun() {
		return out, nil
	}
	// During a scan, the topic can have gained partitions or deletion protection.
	if t, err = s.checkErasure(ctx, t, req); err != nil {
		return nil, err
	}
	if err := admission.From(ctx).CheckHealth(); err != nil { // an erasure writes records
		return nil, err
	}
	out.ErasureId, err = s.deps.Compactor.Erase(ctx, t, req.GetMarkerRetention().AsDuration(), keys...)
	if err != nil {
		return nil, err
	}
	return out, s.deps.Tier.BackUpErasure(ctx, t)
}

// parseErasedKey checks a request, and returns its key or its decoded key.
func parseErasedKey(req *v1.EraseKeyRequest) ([]byte, error) {
	key, err := rpc.Bytes(cmp.Or(req.GetDecodedKey(), req.GetKey()))
	isDecoded := req.GetDecodedKey() != nil
	hasSearchOptions := req.GetKeyType() != "" || req.GetAcceptUndecoded()
	var fault string
	switch {
	case err != nil:
		return nil, err
	case len(key) > storage.MaxLargeKeyBytes:
		return nil, storage.LimitLargeKey.Exceeded(len(key))
	case key == nil:
		fault = "set key or decoded_key: records without a key cannot be erased"
	case isDecoded && (req.GetKey() != nil || len(req.GetKeySchemaHeader()) > 0):
		fault = "decoded_key excludes key and key_schema_header"
	case !isDecoded && hasSearchOptions:
		fault = "key_type and accept_undecoded need decoded_key"
	case len(req.GetKeySchemaHeader()) > maxKeySchemaHeaderBytes:
		fault = fmt.Sprintf("key_schema_header has more than %d bytes", maxKeySchemaHeaderBytes)
	case req.GetMarkerRetention() != nil && req.GetMarkerRetention().AsDuration() < time.Second:
		fault = "marker_retention: want at least 1s, or leave it to the topic's policy"
	default:
		return key, nil
	}
	return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%s", fault)
}

// checkErasure reads a topic again, and refuses what its metadata would refuse after the markers
// were written.
func (s *Service) checkErasure(
	ctx context.Context, t *metadata.Topic, req *v1.EraseKeyRequest,
) (*metadata.Topic, error) {
	t, err := s.deps.Compactor.CheckErasable(ctx, t.Name, t.UID)
	if err != nil || req.GetMarkerRetention() == nil {
		return t, err
	}
	if !t.Compaction.HasRoomFor(storage.Time(req.GetMarkerRetention().AsDuration())) {
		return nil, rpc.Fail(v1.Reason_CONFLICT, nil, "the markers of topic %s already have %d different values of "+
			"marker_retention, which can include the default: use one of those", t.Name, compaction.MaxRetentions)
	}
	return t, nil
}

// selectForms returns the stored keys to erase. It needs no grant to read: the caller learns only
// whether, and as which bytes, the topic stores the key that it may erase.
func (s *Service) selectForms(
	ctx context.Context, t *metadata.Topic, key []byte, req *v1.EraseKeyRequest,
) (selected keyforms.Selection, _ []*v1.KeyProblem, err error) {
	q := keyforms.Query{Topic: t.Name, Text: key, Type: req.GetKeyType()}
	q.ReadsPastMarkers = len(t.Compaction.Failed)+len(t.Compaction.ListSearching()) > 0
	resolver := keyforms.New(ctx, s.deps.NewKeySource(t), q)
	selected.Forms = []*v1.KeyForm{{Key: key, KeySchemaHeader: req.GetKeySchemaHeader()}}
	_, isData := req.GetKey().GetForm().(*v1.Payload_Data)
	switch {
	case len(req.GetKeySchemaHeader()) > 0: // the caller knows the encoding
	case !isData:
		// A search takes its key from the marker, which a mirror lacks.
		hasLevel := s.deps.ControlPlane.CachedState().Level >= storage.LevelErasureScans
		o := keyforms.ErasureOptions{
			AcceptUndecoded: req.GetAcceptUndecoded(), MaySearchLater: hasLevel && !t.IsMirror(),
		}
		if o.IsMarkerFinal, err = s.deps.Compactor.IsMarkerFinal(ctx, t); err == nil {
			selected, err = resolver.SelectForErasure(ctx, o)
		}
	case req.GetDryRun():
		selected.Forms = resolver.DescribeBytes(ctx)
	}
	return selected, resolver.Warnings, err
}

// checkMarkerSize refuses a key whose erase marker would be a large record in a topic that allows
// none, because that record would stop the topic's older consumers (INV-P14).
func (s *Service) checkMarkerSize(ctx context.Context, t *metadata.Topic, key []byte) error {
	if len(key) <= storage.MaxKeyBytes {
		return nil
	}
	state, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil || state.SizesOf(t).AllowsLargeRecords() {
		return err
	}
	return &storage.LimitError{
		Limit: storage.LimitKey, Actual: len(key),
		Advice: "if the topic has such a key from a time with a higher limit, raise record_max_bytes for the erasure",
	}
}
