package access

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The founder with the lowest address decides the mode, so it must not overrule the others.
func TestFounderWithoutAdminKeysDoesNotOpenTheCluster(t *testing.T) {
	t.Parallel()
	c := newCluster(t, testcluster.New(t, 2))
	founders := c.Brokers[0].Founders
	lowest := slices.Index(founders, slices.Min(founders))
	c.Brokers[lowest].AdminKeys = nil
	for _, b := range c.Brokers {
		b.Launch()
	}
	testwait.NoError(t, "the founder reports the conflict", func() error {
		status, body := c.get(c.Brokers[lowest].OpsURL()+"/readyz", "")
		if status == http.StatusOK {
			t.Fatal("the cluster was bootstrapped")
		}
		if !strings.Contains(body, founders[1-lowest]+" has admin_keys") {
			return errors.New(body)
		}
		return nil
	})
	c.Brokers[lowest].Stop()
	c.Brokers[lowest].AdminKeys = []access.KeyHash{c.adminHash}
	c.Brokers[lowest].Launch()
	if mode := asAdmin(c, caller.WhoAmI, &v1.WhoAmIRequest{}).GetMode(); mode != v1.AccessMode_ENFORCE {
		t.Errorf("mode %v", mode)
	}
}

func TestAdminKeysAfterTheBootstrapCauseAWarning(t *testing.T) {
	t.Parallel()
	const warning = "the cluster does not enforce access control"
	c := newCluster(t, testcluster.New(t, 1))
	b := c.Brokers[0]
	for _, keys := range [][]access.KeyHash{nil, {c.adminHash}} {
		b.AdminKeys = keys
		b.Start()
		b.Stop()
		if strings.Contains(b.Log.String(), warning) != (keys != nil) {
			t.Errorf("with %d admin keys: %s", len(keys), &b.Log)
		}
	}
}
