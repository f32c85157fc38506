//go:build linux

package drill

import (
	"encoding/json"
	"io"
	"net/http"
	"os/exec"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// awaitDiagnosis requires that an operator can see a half-working broker. If
// only the link between victim and peer is cut, it may be either of them.
func (x *chaos) awaitDiagnosis(victim, peer, witness *node) {
	testwait.Until(x.t, "/readyz and the cluster status show the fault", func() bool {
		return slices.ContainsFunc(x.c.status(witness).GetBrokers(), func(s *v1.Broker) bool {
			b := x.c.byID(s.GetId())
			return (b == victim || b == peer) && (!s.GetAlive() || len(s.GetWaits()) > 0) && b.Ready() != nil &&
				failsGRPCHealth(b)
		})
	})
	testwait.Until(x.t, "top names the broker in a problem", func() bool {
		var view struct{ Problems []string }
		return x.runJSON(witness, &view, "top", "-n", "1", "--interval", "100ms") &&
			slices.ContainsFunc(view.Problems, func(problem string) bool {
				return strings.Contains(problem, victim.ID) || strings.Contains(problem, peer.ID)
			})
	})
	// Every range has made progress, so a blocked one would be a false alarm.
	testwait.Until(x.t, "range list --blocked is complete and empty", func() bool {
		var list struct{ Ranges []any }
		return x.runJSON(witness, &list, "range", "list", "--blocked") && len(list.Ranges) == 0
	})
}

// runJSON runs a command against one broker, and reports whether it succeeded.
func (x *chaos) runJSON(at *node, result any, args ...string) bool {
	args = append(args, "--server", at.URL(), "-o", "json")
	out, err := exec.CommandContext(x.t.Context(), x.c.binary, args...).Output()
	return err == nil && json.Unmarshal(out, result) == nil
}

func failsGRPCHealth(b *node) bool {
	url := b.URL() + "/grpc.health.v1.Health/Check"
	res, err := (&http.Client{Timeout: callTimeout}).Post(url, "application/json", strings.NewReader("{}"))
	if err != nil {
		return false
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(res.Body)
	return strings.Contains(string(text), "NOT_SERVING")
}
