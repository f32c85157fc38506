// Package azuretest manages the containers of the Azure emulator. It is apart from package
// objecttest, because it links the Azure SDK.
package azuretest

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// Emulator is a running emulator.
type Emulator struct {
	*objecttest.Azure
	containers atomic.Int64
}

// Start starts the emulator for the duration of the test. It skips short tests.
func Start(t testing.TB) *Emulator {
	t.Helper()
	return &Emulator{Azure: objecttest.StartAzure(t)}
}

// Client returns a client for a container, to change it in ways that the driver does not.
func (a *Emulator) Client(t testing.TB, name string) *container.Client {
	t.Helper()
	key, err := container.NewSharedKeyCredential(objecttest.AzureAccount, a.Key)
	if err != nil {
		t.Fatal(err)
	}
	address := a.URL + "/" + objecttest.AzureAccount + "/" + name
	client, err := container.NewClientWithSharedKeyCredential(address, key, nil)
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// Bucket creates an empty container and returns its name.
func (a *Emulator) Bucket(t testing.TB) string {
	t.Helper()
	name := fmt.Sprintf("bucket-%d", a.containers.Add(1))
	_, err := a.Client(t, name).Create(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	return name
}

// BucketURL creates an empty container and returns its URL. Opening it needs Environment.
func (a *Emulator) BucketURL(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("az://%s/logs?account=%s&endpoint=%s/%[2]s", a.Bucket(t), objecttest.AzureAccount, a.URL)
}
