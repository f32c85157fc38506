package levelraise

import (
	"context"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	// exchangeTimeout limits the wait for all peers together.
	exchangeTimeout = time.Second
	maxExchanges    = 64 // in flight
)

// Exchange implements intrav1connect.LevelServiceHandler.
func (s *Service) Exchange(
	_ context.Context, req *intrav1.LevelServiceExchangeRequest,
) (*intrav1.LevelServiceExchangeResponse, error) {
	if err := s.keepNewer(decodePostponement(req.GetPostponement())); err != nil {
		return nil, err
	}
	r := s.newOwnReport()
	return &intrav1.LevelServiceExchangeResponse{
		Postponement: encodePostponement(r.postponement), UpgradeTime: int64(r.upgradeTime), Consents: r.consents,
	}, nil
}

// exchangeWithAll shares this broker's postponement with the other upgraded brokers, adopts a newer
// one, and returns the resulting schedule.
func (s *Service) exchangeWithAll(ctx context.Context, st *root.State) Schedule {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	req := &intrav1.LevelServiceExchangeRequest{Postponement: encodePostponement(*s.postponement.Load())}
	responses := make([]*intrav1.LevelServiceExchangeResponse, len(st.Brokers))
	each.Run(len(st.Brokers), maxExchanges, func(i int) {
		if b := st.Brokers[i]; b.ID != s.cfg.Self && b.AdvertisedLevel > st.Level {
			responses[i], _ = s.deps.Exchange(ctx, b.ID, req) // without a response, it does not consent
		}
	})
	own := s.newOwnReport()
	reports, newest := map[storage.BrokerID]report{s.cfg.Self: own}, own.postponement
	for i, res := range responses {
		if res == nil {
			continue
		}
		reports[st.Brokers[i].ID] = report{upgradeTime: storage.Time(res.GetUpgradeTime()), consents: res.GetConsents()}
		if p := decodePostponement(res.GetPostponement()); p.replaces(newest) {
			newest = p
		}
	}
	if err := s.keepNewer(newest); err != nil { // the peer still has it, and the next exchange tries again
		s.deps.Logger.WarnContext(ctx, "failed to store the postponement of the feature level", "error", err)
	}
	return plan(st, reports, newest, now())
}

func encodePostponement(p Postponement) *intrav1.LevelPostponement {
	return &intrav1.LevelPostponement{Level: uint32(p.Level), Until: int64(p.Until), RequestTime: int64(p.RequestTime)}
}

func decodePostponement(p *intrav1.LevelPostponement) Postponement {
	return Postponement{
		Level: storage.Level(p.GetLevel()), Until: storage.Time(p.GetUntil()),
		RequestTime: storage.Time(p.GetRequestTime()),
	}
}
