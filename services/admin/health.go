package admin

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/admin/diagnosis"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/storage"
)

const (
	// examineTimeout bounds the wait for the observations of other brokers.
	examineTimeout = 2 * time.Second
	// lagTimeout bounds the wait for consumer lag, which is measured only on demand.
	lagTimeout      = time.Second
	lagPollInterval = 20 * time.Millisecond
)

// GetClusterStatus describes the cluster, and assesses its health on request. Neither needs a
// metadata quorum.
func (s *Service) GetClusterStatus(
	ctx context.Context, req *v1.GetClusterStatusRequest,
) (out *v1.GetClusterStatusResponse, err error) {
	if !req.GetIncludeHealth() {
		return s.describeCluster(ctx, req.GetPage())
	}
	policy, _ := s.deps.ControlPlane.CachedState().NamedPolicy(root.DefaultPolicy)
	e := diagnosis.Evidence{MinReplicas: policy.EffectiveMinReplicas(), TieringPaused: s.deps.Tier.Paused()}
	e.DefaultReplicas = policy.ReplicationFactor
	for t := range s.deps.ControlPlane.CachedTopicsOfAllShards() {
		p, _ := s.deps.ControlPlane.CachedState().PolicyOf(t)
		if s.cannotCompact(p) {
			e.Uncompacted = append(e.Uncompacted, t.Name)
		}
		for _, text := range warnOfMisplacedKeys(t) {
			e.Misplaced = append(e.Misplaced, diagnosis.TopicWarning{Topic: t.Name, Text: text})
		}
		switch {
		case t.Adopts && cmp.Or(p.TieringBucket, s.deps.OwnBucket) != "":
			e.Adopting = append(e.Adopting, t.Name)
		case t.Borrows():
			e.Unadopted = append(e.Unadopted, t.Name)
		}
	}
	for _, vnode := range s.deps.ControlPlane.Vnodes() {
		for _, t := range s.deps.ControlPlane.CachedDeleting(vnode) {
			if t.Adopts {
				e.Adopting = append(e.Adopting, t.Name)
			}
		}
	}
	e.UnsealedUsers = s.deps.Tier.ExplainUnsealedUsers()
	e.Holds = firstReductions(s.deps.ControlPlane.CachedHolds())
	e.Drains = s.listDrains()
	e.Shortage = s.deps.Examiner.Shortage()
	e.Transactions, e.Now = s.deps.Examiner.Transactions(), now()
	var calls each.ErrGroup // in an outage, each call uses up its timeout
	calls.Go(func() (err error) {
		e.Status, err = s.describeCluster(ctx, nil)
		return err
	})
	calls.Go(func() (err error) {
		e.Blocked, err = s.ListBlockedRanges(ctx, &v1.ListBlockedRangesRequest{})
		return err
	})
	calls.Go(func() error {
		e.Incomplete = s.deps.Examiner.findIncomplete(ctx)
		return nil
	})
	var hot []*v1.HotRange
	calls.Go(func() error {
		hot = s.ListHotRanges(ctx)
		return nil
	})
	if req.GetPage() != nil {
		calls.Go(func() (err error) {
			out, err = s.describeCluster(ctx, req.GetPage())
			return err
		})
	}
	e.Reports = s.deps.Examiner.examineAll(ctx)
	if err := calls.Wait(); err != nil {
		return nil, err
	}
	out = cmp.Or(out, e.Status)
	out.Health = diagnosis.Assess(e)
	out.Health.HotRanges = hot
	return out, nil
}

// Trends provides a broker's recent history. See package telemetry.
type Trends interface {
	RecentMinutes() []*intrav1.MinuteCounts
	EstimateDiskLeft(free, reserve uint64) (left time.Duration, known bool)
}

// Examiner collects the evidence of health that only individual brokers have. It implements
// intrav1connect.DiagnosisServiceHandler, and is safe for concurrent use.
type Examiner struct {
	View        *ClusterView
	Tier        Tier
	Compactor   *compactor.Service
	Trends      Trends
	Ready       func() error
	DiskReserve func() uint64
	// SharedSettings is config.Config.SharedSettings.
	SharedSettings map[string]string
	// Lags returns the lag of the consumer groups that this broker coordinates.
	Lags func() (groups []*intrav1.LaggingGroup, measured bool)
	// Backlogs describes the same groups, and Refusals the calls that it has refused recently.
	Backlogs func() []*v1.GroupBacklog
	Refusals func() []*v1.RefusedCalls
	// PatternGroups is the Kafka coordinator's FindPatternGroups.
	PatternGroups func() map[string]string
	// Transactions returns the cached table, or nil if it may be stale.
	Transactions func() *transaction.Table
	// Shortage is diskspace.Service.Describe.
	Shortage func() space.Shortage
	// ExamineResources adds the recent panics and shortages to a report.
	ExamineResources func(*intrav1.ExamineResponse)
	// ExamineForStop returns the short report for a peer that wants to stop.
	ExamineForStop func() *intrav1.ExamineResponse
	// DescribeStopWait returns why this broker is waiting to stop, or "".
	DescribeStopWait func() string
	// AdviseSalvage is salvage.Dir.Advise.
	AdviseSalvage func() string
	// ListSuspects is salvage.Dir.ListSuspects.
	ListSuspects func() []string
	// CertificateEnds is nil without TLS.
	CertificateEnds func() time.Time
	// FirstToExpire names the certificate that expires then. It is called only with TLS.
	FirstToExpire func() string
}

// Examine returns this broker's observations.
func (x *Examiner) Examine(ctx context.Context, req *intrav1.ExamineRequest) (*intrav1.ExamineResponse, error) {
	if req.GetForStop() {
		return x.ExamineForStop(), nil
	}
	return x.examineSelf(ctx), nil
}

func (x *Examiner) examineSelf(ctx context.Context) *intrav1.ExamineResponse {
	state := x.View.deps.State()
	if state.Name == "disk_hung" { // the other checks could touch the disk
		return &intrav1.ExamineResponse{}
	}
	tier := x.Tier.Status()
	out := &intrav1.ExamineResponse{
		SharedSettings:       x.SharedSettings,
		ClockFault:           tier.Clock,
		OldestWaitingSeconds: int64(tier.Oldest.Seconds()),
		MissingObjects:       uint64(tier.Missing),
		BucketFaults:         map[string]string{},
		Minutes:              x.Trends.RecentMinutes(),
		SalvageAdvice:        x.AdviseSalvage(),
		RolledBackBrokers:    x.ListSuspects(),
		StopWaitReason:       x.DescribeStopWait(),
		Compaction:           x.Compactor.Stats().Backlog,
	}
	if n := len(tier.FailingBackups); n > 0 {
		out.FailingBackups, out.FailingBackup = uint64(n), tier.FailingBackups[0]
	}
	if all := tier.FailingAdoptions; len(all) > 0 {
		out.FailingAdoptions = uint64(len(all))
		out.FailingAdoptionTopic, out.FailingAdoptionError = all[0].Topic, all[0].Why
	}
	x.ExamineResources(out)
	for _, b := range tier.Buckets {
		if !b.ReadFailedRecently { // there may be no later read to clear it
			b.ReadFault = ""
		}
		if fault := cmp.Or(b.Failing, b.ReadFault, b.Fault); fault != "" {
			out.BucketFaults[b.URL] = fault
		}
	}
	if err := x.Ready(); err != nil {
		out.NotReady = storage.Text(err)
	}
	if state.DiskTotal > 0 {
		if left, known := x.Trends.EstimateDiskLeft(state.DiskFree, x.DiskReserve()); known {
			out.DiskLeftSeconds = proto.Int64(int64(left.Seconds()))
		}
	}
	if tier.BacklogGrowth > 0 && state.DiskTotal > 0 {
		out.BacklogGrowth = tier.BacklogGrowth
		out.BacklogRoomBytes = state.DiskFree - min(state.DiskFree, x.DiskReserve())
	}
	if x.CertificateEnds != nil {
		out.ExpiringCertificate = x.FirstToExpire()
		out.CertificateLeftSeconds = proto.Int64(int64(time.Until(x.CertificateEnds()).Seconds()))
	}
	ctx, cancel := context.WithTimeout(ctx, lagTimeout)
	defer cancel()
	groups, measured := x.Lags()
	for !measured && pause.For(ctx, lagPollInterval) == nil {
		groups, measured = x.Lags()
	}
	out.LagUnknown = !measured
	for _, g := range groups {
		if diagnosis.IsLagging(g) {
			out.Groups = append(out.Groups, g)
		}
	}
	x.examineClients(out)
	return out
}

func (x *Examiner) examineClients(out *intrav1.ExamineResponse) {
	refusals := x.Refusals()
	for _, r := range refusals {
		out.RefusedCalls += r.GetCount()
		if r.GetWrites() {
			out.RefusedWrites += r.GetCount()
		}
	}
	out.Refusals = diagnosis.SelectRefusals(refusals)
	out.Backlogs = slices.Concat(diagnosis.SelectBacklogs(x.Backlogs()))
	out.PatternGroups = x.PatternGroups()
}

// findIncomplete names the sealed segments without a complete replica.
func (x *Examiner) findIncomplete(ctx context.Context) (out []diagnosis.Segment) {
	if x.View.deps.State().Name == "disk_hung" { // the search could touch the disk
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, examineTimeout)
	defer cancel()
	for _, found := range x.View.deps.Repair.FindIncomplete(ctx) {
		out = append(out, diagnosis.Segment{Topic: found.Topic, ID: found.Segment.String()})
	}
	return out
}

// examineAll returns the observations of the brokers that respond, by broker ID.
func (x *Examiner) examineAll(ctx context.Context) map[string]*intrav1.ExamineResponse {
	out := map[string]*intrav1.ExamineResponse{x.View.deps.Self.String(): x.examineSelf(ctx)}
	ctx, cancel := context.WithTimeout(ctx, examineTimeout)
	defer cancel()
	var mu sync.Mutex
	x.View.callLivePeers(func(id storage.BrokerID, c *connect.Client) {
		report, err := intrav1connect.NewDiagnosisServiceClient(c).Examine(ctx, &intrav1.ExamineRequest{})
		if err != nil {
			return // the assessment says that a report is missing
		}
		mu.Lock()
		defer mu.Unlock()
		out[id.String()] = report
	})
	return out
}
