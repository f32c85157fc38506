package bootstrap

import (
	"context"
	"errors"
	"testing"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// openRegistry admits every broker.
type openRegistry []root.Broker

func (r openRegistry) CachedState() *root.State { return &root.State{Brokers: r} }

func (r openRegistry) ReadState(context.Context) (*root.State, error) { return r.CachedState(), nil }

func (openRegistry) Admit(context.Context, controlplane.AdmitRequest) (controlplane.Admission, error) {
	return controlplane.Admission{}, nil
}

func TestNewBrokerNeedsItsOwnKafkaNodeID(t *testing.T) {
	a := admitter{registry: openRegistry{{ID: 7}, {ID: 1<<40 | 7}}}
	for id, want := range map[storage.BrokerID]error{
		1<<30 | 7: storage.ErrDataDirRefused,
		1<<29 | 7: nil,
		1<<40 | 7: nil, // a member has data, so it must be able to restart
	} {
		if _, err := a.Admit(t.Context(), discovery.Applicant{Broker: id}); !errors.Is(err, want) {
			t.Errorf("broker %s: got %v, want %v", id, err, want)
		}
	}
}

// laggingRegistry has not applied any admission yet.
type laggingRegistry struct{ openRegistry }

func (laggingRegistry) CachedState() *root.State { return &root.State{} }

func TestOnlyTheStartOfAnUnknownMemberIsRejected(t *testing.T) {
	a := admitter{registry: laggingRegistry{openRegistry{{ID: 7}}}}
	for _, c := range []struct {
		id   storage.BrokerID
		boot storage.Boot
		want error
	}{{7, 2, nil}, {8, 0, nil}, {8, 2, ErrUnknownMember}} {
		_, err := a.Admit(t.Context(), discovery.Applicant{Broker: c.id, Start: discovery.Start{Boot: c.boot}})
		if !errors.Is(err, c.want) {
			t.Errorf("broker %s with boot %d: got %v, want %v", c.id, c.boot, err, c.want)
		}
	}
}
