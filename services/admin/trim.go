package admin

import (
	"context"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// RollTopic seals a topic's non-empty open segments.
func (s *Service) RollTopic(ctx context.Context, req *v1.RollTopicRequest) (*v1.RollTopicResponse, error) {
	if err := validName(req.GetTopic()); err != nil {
		return nil, err
	}
	sealed, err := s.deps.Tier.Roll(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	return &v1.RollTopicResponse{Segments: int32(sealed)}, nil
}

// TrimTopic deletes a topic's oldest records.
func (s *Service) TrimTopic(ctx context.Context, req *v1.TrimTopicRequest) (*v1.TrimTopicResponse, error) {
	trim, err := parseTrim(req)
	if err != nil {
		return nil, err
	}
	result, err := s.deps.Tier.Trim(ctx, trim)
	if err != nil {
		return nil, err
	}
	return &v1.TrimTopicResponse{
		Deleted:      &v1.SegmentSum{Segments: int64(result.Segments), Bytes: result.Bytes},
		OpenSegments: int32(result.Open), Offsets: result.Offsets, Uid: result.UID.String(),
		HiddenOffsets: result.Hidden,
	}, nil
}

func parseTrim(req *v1.TrimTopicRequest) (trim tier.Trim, err error) {
	if err := validName(req.GetTopic()); err != nil {
		return trim, err
	}
	trim = tier.Trim{
		Topic: req.GetTopic(), All: req.GetAll(), DryRun: req.GetDryRun(), BucketOptional: req.GetBucketOptional(),
	}
	if trim.UID, err = parseOptionalUID(req.GetUid()); err != nil {
		return trim, err
	}
	switch before := req.GetBefore(); {
	case len(req.GetBeforeKafkaOffsets()) > 0:
		trim.KafkaOffsets = req.GetBeforeKafkaOffsets()
		if trim.All || before != nil {
			return trim, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "before_kafka_offsets excludes before and all")
		}
	case trim.All == (before != nil):
		return trim, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set either before or all")
	case trim.All:
	case before.CheckValid() != nil:
		return trim, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "before is not a valid timestamp")
	case time.Until(before.AsTime()) > tiering.MaxSkew: // most likely a typo, which would delete everything
		return trim, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"before %s is in the future: choose an earlier time, or trim all records",
			before.AsTime().Format(time.RFC3339))
	case before.GetSeconds() > 0: // earlier times match nothing, and may overflow storage.Time
		trim.Before = storage.Time(before.AsTime().UnixNano())
	}
	return trim, nil
}
