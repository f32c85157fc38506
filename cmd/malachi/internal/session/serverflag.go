package session

import (
	"net/http"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
)

// serverFlag is the value of --server: the brokers, and the way to reach them.
type serverFlag struct {
	servers string
	http    *http.Client
}

func (f *serverFlag) String() string { return f.servers }
func (f *serverFlag) Type() string   { return "string" }

func (f *serverFlag) Set(servers string) error {
	f.servers = servers
	return nil
}

// AddServerFlag adds --server to the root command. The sessions of all its commands send their
// requests through transport, or through the SDK's default if that is nil.
func AddServerFlag(root *cobra.Command, transport http.RoundTripper) {
	f := &serverFlag{}
	if transport != nil {
		f.http = &http.Client{Transport: transport}
	}
	root.PersistentFlags().Var(f, "server",
		"comma-separated broker URLs or host:port addresses (default: $MALACHI_SERVER, or "+DefaultServer+")")
}

// findHTTPClient returns the client for the transport of AddServerFlag, or nil.
func findHTTPClient(cmd *cobra.Command) *http.Client {
	if flag := cmd.Root().PersistentFlags().Lookup("server"); flag != nil {
		if f, ok := flag.Value.(*serverFlag); ok {
			return f.http
		}
	}
	return nil
}

// chooseTransport returns the transport for a single request outside the SDK.
func chooseTransport(cfg client.Config) http.RoundTripper {
	if cfg.HTTPClient != nil {
		return cfg.HTTPClient.Transport
	}
	return &http.Transport{TLSClientConfig: cfg.TLS.Clone(), DisableKeepAlives: true, Proxy: http.ProxyFromEnvironment}
}
