package bootstrap

import (
	"context"
	"errors"
	"testing"

	"github.com/malachilog/malachi/services/bootstrap/discovery"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// openRegistry admits every broker.
type openRegistry []root.Broker

func (r openRegistry) CachedState() *root.State { return &root.State{Brokers: r} }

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
