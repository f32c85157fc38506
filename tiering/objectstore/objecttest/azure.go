package objecttest

import (
	"encoding/base64"
	"net"
	"os"
	"os/exec"
	"testing"
)

// AzureAccount is the emulator's storage account.
const AzureAccount = "malachitest"

// Azure is Azurite, the emulator of Azure Blob Storage, running as a subprocess. It checks
// signatures, but has no roles.
type Azure struct {
	URL string // http://127.0.0.1:port
	Key string // a dummy account key
}

// StartAzure starts the emulator for the duration of the test. It skips short tests.
func StartAzure(t testing.TB) *Azure {
	t.Helper()
	if testing.Short() {
		t.Skip("emulators run only in the long tests")
	}
	path := requireServerBinary(t, "azurite", "MALACHI_TEST_AZURITE")
	key := base64.StdEncoding.EncodeToString([]byte("not-a-secret-of-anyone"))
	g := startWithRetry(t, func(g *Gateway, addr string) *exec.Cmd {
		host, port, _ := net.SplitHostPort(addr)
		cmd := exec.Command("node", path+"/node_modules/.bin/azurite-blob",
			"--blobHost", host, "--blobPort", port, "--location", g.dir, "--silent", "--disableTelemetry",
			"--blobKeepAliveTimeout", "120")
		cmd.Env = append(os.Environ(), "AZURITE_ACCOUNTS="+AzureAccount+":"+key)
		return cmd
	})
	return &Azure{URL: g.URL, Key: key}
}

// Environment gives this process, and those that it starts, the account key.
func (a *Azure) Environment(t *testing.T) {
	t.Setenv("AZURE_STORAGE_ACCOUNT", AzureAccount)
	t.Setenv("AZURE_STORAGE_KEY", a.Key)
}
