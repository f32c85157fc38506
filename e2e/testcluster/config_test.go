package testcluster

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/services/api/oidc"
	"github.com/malachilog/malachi/services/broker"
)

func TestConfigFileHasEachSettingThatIsSet(t *testing.T) {
	got := formatConfig(broker.Config{
		API: "a:1", Bootstrap: true, Join: []string{"b:2", "c:3"}, Attributes: map[string]string{"zone": "a"},
		OIDC: oidc.Config{ClientID: "cli"}, ReplaceAfter: time.Minute, DiskReserve: 1024,
	})
	const want = `api: "a:1"
bootstrap: "true"
join: "b:2,c:3"
attributes: "zone=a"
oidc_client_id: "cli"
replace_after: "1m0s"
disk_reserve: "1024"
`
	if got != want {
		t.Errorf("got:\n%swant:\n%s", got, want)
	}
}
