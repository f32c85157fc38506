package sim

import (
	"math/rand/v2"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// previousLevel is the feature level of the previous release, because a version adds one level.
const previousLevel = storage.CurrentLevel - 1

// drawUpgrade lets a third of the scripts start as a cluster does after an upgrade: at the previous
// level, which a random step raises.
func drawUpgrade(s script) script {
	rng, length := rand.New(rand.NewPCG(s.seed, 4)), len(s.steps)
	if length > 0 && rng.IntN(3) == 0 {
		s.level = previousLevel
		s.steps = slices.Insert(s.steps, rng.IntN(length), step{"raise-level"})[:length]
	}
	return s
}

// raiseLevel does not wait for faults or other operations to end.
func (r *run) raiseLevel(step) string {
	if r.level == storage.CurrentLevel {
		return "the cluster is at the current level"
	}
	if got := call(r, r.admin.GetClusterStatus, &v1.GetClusterStatusRequest{}).Level; got != int32(r.level) {
		r.violate("level", "the cluster is at level %d, but nobody has raised it from %d", got, r.level)
	}
	call(r, r.admin.RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.CurrentLevel)})
	r.level = storage.CurrentLevel
	return ""
}
