package manifests

import (
	"slices"
	"testing"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/topics"
)

func TestEphemeralAddressIsNotPublished(t *testing.T) {
	s := New(Config{EphemeralAddress: true}, Deps{Topics: &topics.View{Self: 1}})
	st := &root.State{
		Brokers: []root.Broker{
			{ID: 1, Addresses: map[string]string{"rpc": "10.0.0.2:5042"}},
			{ID: 2, Addresses: map[string]string{"rpc": "10.0.0.1:4042"}},
		},
	}
	if got := s.brokerAddresses(st); !slices.Equal(got, []string{"10.0.0.1:4042"}) {
		t.Errorf("reported %v", got)
	}
}
