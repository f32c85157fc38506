package admin

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/levelraise"
	"github.com/malachilog/malachi/storage"
)

// LevelRaise schedules the automatic raise of the feature level. See levelraise.Service.
type LevelRaise interface {
	Describe(context.Context) levelraise.Schedule
	Postpone(context.Context, time.Duration) (levelraise.Schedule, error)
}

// RaiseLevel raises the cluster's feature level, or postpones its automatic raise.
func (s *Service) RaiseLevel(ctx context.Context, req *v1.RaiseLevelRequest) (*v1.RaiseLevelResponse, error) {
	if req.GetPostpone() != nil {
		return s.postponeLevel(ctx, req)
	}
	if req.GetLevel() < 1 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "level %d: want 1 or more", req.GetLevel())
	}
	if err := s.deps.Cluster.RaiseLevel(ctx, storage.Level(req.GetLevel())); err != nil {
		return nil, err
	}
	return scheduleToProto(s.deps.LevelRaise.Describe(ctx)), nil
}

func (s *Service) postponeLevel(ctx context.Context, req *v1.RaiseLevelRequest) (*v1.RaiseLevelResponse, error) {
	if req.GetLevel() != 0 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "give either a level or a postponement")
	}
	schedule, err := s.deps.LevelRaise.Postpone(ctx, req.GetPostpone().AsDuration())
	if err != nil {
		return nil, err
	}
	return scheduleToProto(schedule), nil
}

// addLevelSchedule adds the automatic raise of the feature level to the cluster's status.
func (s *Service) addLevelSchedule(ctx context.Context, status *v1.GetClusterStatusResponse) {
	schedule := s.deps.LevelRaise.Describe(ctx)
	times := scheduleToProto(schedule)
	status.NextLevel = uint32(schedule.Next)
	status.LevelRisesAt, status.LevelPostponedUntil = times.GetLevelRisesAt(), times.GetLevelPostponedUntil()
}

func scheduleToProto(schedule levelraise.Schedule) *v1.RaiseLevelResponse {
	out := &v1.RaiseLevelResponse{Level: int32(schedule.Level)}
	if schedule.Next != 0 {
		out.LevelRisesAt = timestamppb.New(time.Unix(0, int64(schedule.RiseTime)))
	}
	if schedule.PostponedUntil != 0 {
		out.LevelPostponedUntil = timestamppb.New(time.Unix(0, int64(schedule.PostponedUntil)))
	}
	return out
}
