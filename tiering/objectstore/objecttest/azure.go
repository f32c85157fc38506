package objecttest

import (
	"encoding/base64"
	"fmt"
	"net"
	"os"
	"os/exec"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
)

// AzureAccount is the emulator's storage account.
const AzureAccount = "malachitest"

// Azure is Azurite, the emulator of Azure Blob Storage, running as a subprocess. It checks
// signatures, but has no roles.
type Azure struct {
	URL    string // http://127.0.0.1:port
	Key    string // a dummy account key
	server *Gateway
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
	return &Azure{URL: g.URL, Key: key, server: g}
}

// Client returns a client for a container, to change it in ways that the driver does not.
func (a *Azure) Client(t testing.TB, name string) *container.Client {
	t.Helper()
	key, err := container.NewSharedKeyCredential(AzureAccount, a.Key)
	requireOK(t, err)
	client, err := container.NewClientWithSharedKeyCredential(a.URL+"/"+AzureAccount+"/"+name, key, nil)
	requireOK(t, err)
	return client
}

// Bucket creates an empty container and returns its name.
func (a *Azure) Bucket(t testing.TB) string {
	t.Helper()
	name := fmt.Sprintf("bucket-%d", a.server.buckets.Add(1))
	_, err := a.Client(t, name).Create(testContext(t), nil)
	requireOK(t, err)
	return name
}

// BucketURL creates an empty container and returns its URL. Opening it needs Environment.
func (a *Azure) BucketURL(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("az://%s/logs?account=%s&endpoint=%s/%[2]s", a.Bucket(t), AzureAccount, a.URL)
}

// Environment gives this process, and those that it starts, the account key.
func (a *Azure) Environment(t *testing.T) {
	t.Setenv("AZURE_STORAGE_ACCOUNT", AzureAccount)
	t.Setenv("AZURE_STORAGE_KEY", a.Key)
}
