package access

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/access"
)

// The founder with the lowest address decides the mode, so it must not overrule the others.
func TestFounderWithoutAdminKeysDoesNotOpenTheCluster(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 0)
	c.addBroker("a")
	c.addBroker("a")
	founders := []string{c.configs[0].RPC, c.configs[1].RPC}
	lowest := slices.Index(founders, slices.Min(founders))
	c.configs[lowest].AdminKeys = nil
	for i := range founders {
		cfg := &c.configs[i]
		cfg.BootstrapExpect, cfg.Founders, cfg.Join = len(founders), founders, founders
		c.start(i)
	}
	c.eventually(func() error {
		status, body := c.get("http://"+c.configs[lowest].Ops+"/readyz", "")
		if status == http.StatusOK {
			t.Fatal("the cluster was bootstrapped")
		}
		if !strings.Contains(body, founders[1-lowest]+" has admin_keys") {
			return errors.New(body)
		}
		return nil
	})
	c.stops[lowest]()
	c.configs[lowest].AdminKeys = []access.KeyHash{c.adminHash}
	c.start(lowest)
	if mode := asAdmin(c, caller.WhoAmI, &v1.WhoAmIRequest{}).GetMode(); mode != v1.AccessMode_ENFORCE {
		t.Errorf("mode %v", mode)
	}
}

func TestAdminKeysAfterTheBootstrapCauseAWarning(t *testing.T) {
	t.Parallel()
	const warning = "the cluster does not enforce access control"
	c := startCluster(t, 0)
	c.addBroker("a")
	cfg := &c.configs[0]
	cfg.Bootstrap, cfg.ElectionTimeout = true, 200*time.Millisecond
	for _, keys := range [][]access.KeyHash{nil, {c.adminHash}} {
		cfg.AdminKeys = keys
		c.start(0)
		c.awaitReady(0)
		if c.stops[0](); strings.Contains(c.logs(), warning) != (keys != nil) {
			t.Errorf("with %d admin keys: %s", len(keys), c.logs())
		}
	}
}
