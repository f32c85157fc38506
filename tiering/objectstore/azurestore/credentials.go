package azurestore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
)

// The Azure CLI reads the same variables.
const (
	accountVariable = "AZURE_STORAGE_ACCOUNT"
	keyVariable     = "AZURE_STORAGE_KEY"
)

// emulatorAccount is Azurite's default account.
const emulatorAccount = "devstoreaccount1"

var entraCode = regexp.MustCompile(`AADSTS\d+`)

// readVariable drops the byte order mark and line ending of a value that came from a file.
func readVariable(name string) string { return strings.Trim(os.Getenv(name), "\ufeff \t\r\n") }

// newClient uses the environment's account key, unless that is for another account, and otherwise
// the default credential chain.
func newClient(cfg Config, deps Deps, opts policy.ClientOptions) (*container.Client, error) {
	u, err := url.Parse(cmp.Or(cfg.Endpoint, "https://"+cfg.Account+".blob.core.windows.net"))
	if err != nil {
		return nil, err
	}
	address := u.JoinPath(cfg.Container).String()
	key := secretfile.FromEnv(keyVariable)
	key.Value = readVariable(keyVariable)
	useKey := key.Path+key.Value != "" && cmp.Or(readVariable(accountVariable), cfg.Account) == cfg.Account
	// API callers can choose the endpoint. Whoever receives an access token can reuse it, and can
	// replay a signed request, because the signature covers the account but not the host.
	loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	if emulator := useKey && cfg.Account == emulatorAccount; !emulator && !loopback && !cloudconfig.IsAzure(u) {
		return nil, fmt.Errorf("endpoint: credentials are sent only to Azure Blob Storage over HTTPS, and to "+
			"loopback: correct the endpoint, or use account=%s and %s for an emulator", emulatorAccount, keyVariable)
	}
	if useKey {
		return newKeyClient(address, cfg.Account, key, opts)
	}
	opts.InsecureAllowCredentialWithHTTP = loopback
	identity := &credential{transport: deps.Identity}
	if _, err := identity.chain.Get(identity.newChain); err != nil {
		return nil, err
	}
	return container.NewClient(address, identity, &container.ClientOptions{ClientOptions: opts})
}

func newKeyClient(address, account string, key secretfile.Source, o policy.ClientOptions) (*container.Client, error) {
	shared, err := container.NewSharedKeyCredential(account, "")
	if err != nil {
		return nil, err
	}
	p := keyPolicy{key, shared}
	if err := p.loadKey(); err != nil {
		return nil, err
	}
	o.PerCallPolicies = append(o.PerCallPolicies, p)
	return container.NewClientWithSharedKeyCredential(address, shared, &container.ClientOptions{ClientOptions: o})
}

// keyPolicy loads the current account key before a request is signed.
type keyPolicy struct {
	key    secretfile.Source
	shared *container.SharedKeyCredential
}

func (p keyPolicy) Do(req *policy.Request) (*http.Response, error) {
	if err := p.loadKey(); err != nil {
		return nil, err
	}
	return req.Next()
}

func (p keyPolicy) loadKey() error {
	key, err := p.key.Read()
	if err != nil {
		return err
	}
	if p.shared.SetAccountKey(key) != nil {
		return fmt.Errorf("%s is not base64: set it to an account key, not a connection string or SAS token",
			cmp.Or(p.key.Path, keyVariable))
	}
	return nil
}

// credential replaces the chain's errors, which span many lines and quote whole responses. It
// builds a new chain after a failure, because a chain reads certificates and tokens ahead of time.
type credential struct {
	transport policy.Transporter
	chain     objectstore.Reloader[azcore.TokenCredential]
}

func (c *credential) newChain() (azcore.TokenCredential, error) {
	return azidentity.NewDefaultAzureCredential(&azidentity.DefaultAzureCredentialOptions{
		ClientOptions: policy.ClientOptions{Transport: c.transport},
	})
}

func (c *credential) GetToken(ctx context.Context, opts policy.TokenRequestOptions) (azcore.AccessToken, error) {
	chain, _ := c.chain.Get(c.newChain) // it cannot fail after newClient
	token, err := chain.GetToken(ctx, opts)
	if err == nil {
		return token, nil
	}
	c.chain.Invalidate()
	failed, ok := errors.AsType[*azidentity.AuthenticationFailedError](err)
	if !ok {
		return token, &objectstore.Error{
			Kind: objectstore.ErrDenied,
			Advice: "there are no credentials: use a workload identity or managed identity, run `az login`, or set " +
				keyVariable,
		}
	}
	e := &objectstore.Error{
		Kind: objectstore.ErrUnavailable, Code: entraCode.FindString(err.Error()),
		Advice: "Microsoft Entra ID issued no access token: check AZURE_TENANT_ID, AZURE_CLIENT_ID, " +
			"the identity's federated credential or secret, and the network",
	}
	if failed.RawResponse == nil { // the last line is about the credential that failed
		text := err.Error()
		e.Err = errors.New(strings.TrimSpace(text[strings.LastIndexByte(text, '\n')+1:]))
		return token, e
	}
	switch e.Status = failed.RawResponse.StatusCode; e.Status {
	case http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden:
		e.Kind = objectstore.ErrDenied
	}
	return token, e
}
