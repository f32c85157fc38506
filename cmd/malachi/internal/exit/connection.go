package exit

import (
	"errors"
	"fmt"
	"net"
	"syscall"

	"github.com/malachilog/malachi/client"
)

// describeConnectFailure names the cause of a call that reached no broker of its
// cluster, and the remedy. It returns "" for other errors.
func describeConnectFailure(server string, err *client.Error) string {
	if errors.Is(err, client.ErrWrongCluster) {
		return fmt.Sprintf("no broker of this cluster responds at %s: check --server and the advertised addresses, "+
			"or run malachi logout if you logged in to another cluster there (%s)", server, err.Message)
	}
	op, ok := errors.AsType[*net.OpError](err)
	if !ok || (op.Op != "dial" && op.Op != "proxyconnect") {
		return ""
	}
	var format string
	address, _ := op.Addr.(*net.TCPAddr)
	switch {
	case op.Op == "proxyconnect":
		format = "cannot connect to the proxy for %s: check HTTP_PROXY, HTTPS_PROXY and NO_PROXY (%v)"
	case errors.As(op, new(*net.DNSError)):
		format = "cannot resolve the host name of %s: check its spelling and this machine's DNS (%v)"
	case errors.Is(op, syscall.EMFILE), errors.Is(op, syscall.ENFILE):
		format = "cannot open a connection to %s: raise this process's limit of open files (%v)"
	case !errors.Is(op, syscall.ECONNREFUSED):
		format = "cannot reach %s: check the address, the route and any firewall (%v)"
	case address != nil && !address.IP.IsLoopback():
		format = "no broker responds at %s: check that it is running, and that its api setting has this address (%v)"
	default:
		format = "no broker responds at %s: start one with malachi dev, or name another with --server (%v)"
	}
	return fmt.Sprintf(format, server, op.Err)
}
