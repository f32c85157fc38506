package sim

import (
	"math/rand/v2"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// drawUpgrade lets a third of the scripts start as a cluster does after an upgrade: at the floor
// level, which a random step raises.
func drawUpgrade(s script) script {
	rng, length := rand.New(rand.NewPCG(s.seed, 4)), len(s.steps)
	if length > 0 && rng.IntN(3) == 0 {
		s.level = storage.FloorLevel
		s.steps = slices.Insert(s.steps, rng.IntN(length), step{"raise-level"})[:length]
	}
	return s
}

// raiseLevel does not wait for faults or other operations to end. The level can already have risen
// by itself.
func (r *run) raiseLevel(step) string {
	if r.level == storage.CurrentLevel {
		return "the cluster is at the current level"
	}
	call(r, r.admin.RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.CurrentLevel)})
	r.level = storage.CurrentLevel
	return ""
}
