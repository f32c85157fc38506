package broker

import (
	"context"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/cluster/levelraise"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// saveFeatureLevel writes the feature level to the marker, so that an older version refuses the
// data directory before changing it.
func (b *Broker) saveFeatureLevel(l storage.Level) error {
	_, err := b.dir.Update(func(m *datadir.Marker) { m.Level = max(m.Level, l) })
	if err == nil {
		b.store.SetLevel(l)
	}
	return err
}

// recordUpgrade notes the first registered start with this version's highest level.
func recordUpgrade(m *datadir.Marker) {
	if m.SupportedLevel != storage.CurrentLevel {
		m.SupportedLevel, m.UpgradeTime = storage.CurrentLevel, storage.Time(time.Now().UnixNano())
	}
}

// openLevelRaise must follow the registration of this start.
func (b *Broker) openLevelRaise(context.Context) (err error) {
	cfg := levelraise.Config{Self: b.self, UpgradeTime: b.dir.Marker().UpgradeTime}
	b.levelRaise, err = levelraise.Open(cfg, levelraise.Deps{
		ControlPlane: b.cp, Data: b.fs, Logger: b.log,
		Exchange: func(
			ctx context.Context, id storage.BrokerID, req *intrav1.LevelServiceExchangeRequest,
		) (*intrav1.LevelServiceExchangeResponse, error) {
			peer, err := b.net.peers.Client(id)
			if err != nil {
				return nil, err
			}
			return intrav1connect.NewLevelServiceClient(peer).Exchange(ctx, req)
		},
	})
	return err
}
