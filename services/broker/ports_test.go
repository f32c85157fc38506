package broker

import (
	"errors"
	"fmt"
	"testing"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

func TestPortConflictIsRetriedOnlyForAutomaticPorts(t *testing.T) {
	t.Parallel()
	taken := fmt.Errorf("raft: %w", machine.ErrPortInUse)
	free := Config{Raft: "127.0.0.1:0", Gossip: "127.0.0.1:4044"}
	fixed := Config{Raft: "127.0.0.1:4043", Gossip: "127.0.0.1:4044"}
	for name, c := range map[string]struct {
		cfg  Config
		errs []error // of each try
		want error
	}{
		"free at once":        {free, []error{nil}, nil},
		"taken twice":         {free, []error{taken, taken, nil}, nil},
		"always in use":       {free, []error{taken, taken, taken}, taken},
		"gossip chooses":      {Config{Raft: "127.0.0.1:4043", Gossip: "127.0.0.1:0"}, []error{taken, nil}, nil},
		"no choice":           {fixed, []error{taken}, taken},
		"another cause":       {free, []error{storage.ErrDiskFull}, storage.ErrDiskFull},
		"another cause later": {free, []error{taken, storage.ErrDiskFull}, storage.ErrDiskFull},
	} {
		tries := 0
		_, err := retryOnPortConflict(c.cfg, func() (*Broker, error) {
			if tries++; tries > len(c.errs) {
				return nil, errors.New("one try too many")
			}
			return nil, c.errs[tries-1]
		})
		if !errors.Is(err, c.want) || tries != len(c.errs) {
			t.Errorf("%s: %v after %d tries", name, err, tries)
		}
	}
}
