// Package levelraise raises the cluster's feature level a day after an upgrade, unless an operator
// postpones that.
//
// Until the raise, the cluster can be downgraded, so the Raft logs must hold nothing that the
// previous release cannot replay. Each broker therefore keeps the time of its own upgrade, and the
// newest postponement that it knows, in its data directory. Any broker proposes the raise once all
// of them consent. A postponement takes effect as soon as one broker has stored it, and spreads to
// the others, so that it outlives that broker.
//
// A Service is safe for concurrent use. Run owns its only loop.
package levelraise

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	checkInterval = time.Minute
	// attemptTimeout limits how long a broker relies on the consent of the others.
	attemptTimeout = 3 * time.Second
)

// Config identifies this broker.
type Config struct {
	Self storage.BrokerID
	// UpgradeTime is its first start with a version that supports storage.CurrentLevel, not
	// counting those before a downgrade.
	UpgradeTime storage.Time
}

// ControlPlane holds the feature level.
type ControlPlane interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	RaiseLevel(ctx context.Context, to storage.Level) error
}

// Deps are the collaborators of a Service. All are required.
type Deps struct {
	ControlPlane ControlPlane
	// Data is the data directory.
	Data vfs.FS
	// Exchange calls Service.Exchange on another broker. Its response is nil after an error.
	Exchange func(
		context.Context, storage.BrokerID, *intrav1.LevelServiceExchangeRequest,
	) (*intrav1.LevelServiceExchangeResponse, error)
	Logger *slog.Logger
}

// Service schedules and makes the raise on one broker.
type Service struct {
	cfg  Config
	deps Deps

	postponement atomic.Pointer[Postponement] // as it is on disk
	saveTurn     chan struct{}                // holds a value while the postponement is replaced
}

// Open reads the stored postponement, unless the level cannot rise. It returns
// storage.ErrDataDirRefused if that is damaged, because ignoring it could end the possibility of a
// downgrade.
func Open(cfg Config, deps Deps) (_ *Service, err error) {
	var p Postponement
	if deps.ControlPlane.CachedState().Level < storage.CurrentLevel {
		if p, err = loadPostponement(deps.Data); err != nil {
			return nil, err
		}
	}
	s := &Service{cfg: cfg, deps: deps, saveTurn: make(chan struct{}, 1)}
	s.postponement.Store(&p)
	return s, nil
}

// Run makes the raise when it is due. It returns when ctx is done, or the cluster has the highest
// level of this version.
func (s *Service) Run(ctx context.Context) {
	var logged Schedule
	for s.deps.ControlPlane.CachedState().Level < storage.CurrentLevel {
		schedule, err := s.raiseIfDue(ctx)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			s.deps.Logger.WarnContext(ctx, "failed to check or raise the feature level; will retry", "error", err)
		case schedule.isDue:
			s.deps.Logger.InfoContext(ctx, "raised the feature level; the cluster cannot be downgraded below it",
				"feature_level", schedule.Next)
		case schedule.Next == 0, schedule == logged:
		case schedule.silent != 0 && schedule.RiseTime < now():
			s.deps.Logger.WarnContext(ctx, "the feature level cannot rise until a broker responds or is decommissioned",
				"feature_level", schedule.Next, "broker", schedule.silent.String())
			logged = schedule
		default:
			s.deps.Logger.InfoContext(ctx, "the feature level will rise automatically, which prevents a downgrade",
				"feature_level", schedule.Next, "at", time.Unix(0, int64(schedule.RiseTime)).UTC())
			logged = schedule
		}
		if pause.For(ctx, checkInterval) != nil {
			return
		}
	}
}

// raiseIfDue makes one attempt, and returns the schedule that it has followed.
func (s *Service) raiseIfDue(ctx context.Context) (Schedule, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	st, err := s.deps.ControlPlane.ReadState(ctx) // a cached state could lack a broker that must consent
	if err != nil {
		return Schedule{}, err
	}
	schedule := s.exchangeWithAll(ctx, st)
	if !schedule.isDue {
		return schedule, nil
	}
	return schedule, s.deps.ControlPlane.RaiseLevel(ctx, schedule.Next)
}

// Describe returns the schedule, from the cached metadata and the brokers that respond. It makes no
// calls at the highest level.
func (s *Service) Describe(ctx context.Context) Schedule {
	st := s.deps.ControlPlane.CachedState()
	if st.Level >= storage.CurrentLevel {
		return Schedule{Level: st.Level}
	}
	return s.exchangeWithAll(ctx, st)
}

// Postpone keeps the cluster at its level for d from now, unless an operator raises it. It replaces
// an earlier postponement, so 0 ends one. The postponement is durable on return.
//
// Errors: storage.ErrInvalid (d is out of range), storage.ErrConflict (the level has already
// risen), storage.ErrUnavailable. After the last, the postponement may be in effect.
func (s *Service) Postpone(ctx context.Context, d time.Duration) (Schedule, error) {
	if d < 0 || d > MaxPostponement {
		return Schedule{}, fmt.Errorf("the postponement must be between 0 and %d days: %w",
			MaxPostponement/(24*time.Hour), storage.ErrInvalid)
	}
	st, err := s.readPostponableState(ctx)
	if err != nil {
		return Schedule{}, err
	}
	s.exchangeWithAll(ctx, st) // learns of the postponement to replace
	p := Postponement{
		Level: st.Level, Until: now() + storage.Time(d),
		RequestTime: max(now(), s.postponement.Load().RequestTime+1), // another broker's clock can be ahead
	}
	if err := s.keepNewer(p); err != nil {
		return Schedule{}, err
	}
	var barrierErr error
	// From here on, this broker refuses its consent. Another broker may still act on an earlier
	// consent, so its attempt must end before the level is read (INV-M19). The former postponement
	// does not count here, because it can be that of a call that is still waiting.
	if newReport(st.Level, s.cfg.UpgradeTime, Postponement{}, now()).consents {
		if err := pause.For(ctx, attemptTimeout); err != nil {
			return Schedule{}, err
		}
		// A proposal can commit after its attempt has timed out. This raise to the present level
		// changes nothing, and commits after every proposal that the leader has.
		barrierErr = s.deps.ControlPlane.RaiseLevel(ctx, st.Level)
	}
	st, err = s.readPostponableState(ctx)
	if err = cmp.Or(err, barrierErr); err != nil {
		return Schedule{}, err
	}
	return s.exchangeWithAll(ctx, st), nil
}

func (s *Service) readPostponableState(ctx context.Context) (*root.State, error) {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err == nil && st.Level >= storage.CurrentLevel {
		err = fmt.Errorf("there is no raise to postpone: the cluster is already at feature level %d, the highest "+
			"of this version: %w", st.Level, storage.ErrConflict)
	}
	return st, err
}

// keepNewer durably stores p if it replaces the present postponement.
func (s *Service) keepNewer(p Postponement) error {
	if !p.replaces(*s.postponement.Load()) {
		return nil // so that the status does not wait for a hung disk
	}
	s.saveTurn <- struct{}{}
	defer func() { <-s.saveTurn }()
	if !p.replaces(*s.postponement.Load()) {
		return nil
	}
	if err := savePostponement(s.deps.Data, p); err != nil {
		return err
	}
	s.postponement.Store(&p)
	return nil
}

func (s *Service) newOwnReport() report {
	return newReport(s.deps.ControlPlane.CachedState().Level, s.cfg.UpgradeTime, *s.postponement.Load(), now())
}

func now() storage.Time { return storage.Time(time.Now().UnixNano()) }
