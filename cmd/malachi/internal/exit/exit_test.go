package exit

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"strings"
	"syscall"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// The frozen exit codes.
func TestExitCodes(t *testing.T) {
	call := func(code connect.Code, reason v1.Reason) error {
		return Explain("http://a:1", &client.Error{Code: code, Reason: reason})
	}
	for want, errs := range map[int][]error{
		0: {nil},
		1: {
			errors.New("x"), ErrInterrupted, fmt.Errorf("api: %w", machine.ErrPortInUse),
			call(connect.CodeInternal, v1.Reason_INTERNAL), context.Canceled,
		},
		2: {
			Usage("x"), storage.ErrInvalid, storage.ErrTooLarge,
			call(connect.CodeInvalidArgument, v1.Reason_INVALID_CURSOR),
			call(connect.CodeOutOfRange, v1.Reason_BEYOND_END),
			call(connect.CodeResourceExhausted, v1.Reason_LIMIT_EXCEEDED),
		},
		3: {
			fs.ErrNotExist, storage.ErrTopicNotFound, ErrNothingHere,
			call(connect.CodeNotFound, v1.Reason_TOPIC_NOT_FOUND),
		},
		4: {call(connect.CodePermissionDenied, 0), call(connect.CodeUnauthenticated, 0)},
		5: {
			call(connect.CodeAlreadyExists, v1.Reason_TOPIC_EXISTS),
			call(connect.CodeFailedPrecondition, v1.Reason_CONFLICT), call(connect.CodeAborted, 0), storage.ErrConflict,
			storage.ErrTopicExists,
		},
		6: {
			call(connect.CodeUnavailable, 0), call(connect.CodeResourceExhausted, v1.Reason_DISK_FULL),
			call(connect.CodeDeadlineExceeded, v1.Reason_DEADLINE),
			client.AsError("list", connect.NewError(connect.CodeCanceled, "reset").WithCause(syscall.ECONNRESET)),
		},
		7: {
			fmt.Errorf("%w: %w", ErrPartly, storage.ErrInvalid),
			fmt.Errorf("%w: %w", ErrPartly, call(connect.CodeNotFound, 0)),
		},
		8: {ErrCheck, storage.ErrCorrupt, call(connect.CodeDataLoss, v1.Reason_DATA_CORRUPT)},
		78: {
			storage.ErrDataDirRefused, storage.ErrNewerFormat,
			fmt.Errorf("%w: %w", storage.ErrDataDirRefused, storage.ErrInvalid),
			fmt.Errorf("%w: %w", storage.ErrDataDirRefused, fs.ErrNotExist),
		},
	} {
		for _, err := range errs {
			if got := Code(err); got != want {
				t.Errorf("%v: exit %d, want %d", err, got, want)
			}
		}
	}
}

func TestConnectionErrorsNameTheirCause(t *testing.T) {
	for want, cause := range map[string]error{
		"malachi dev": &net.OpError{
			Op: "dial", Addr: &net.TCPAddr{IP: net.IPv6loopback}, Err: syscall.ECONNREFUSED,
		},
		"api setting": &net.OpError{
			Op: "dial", Addr: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}, Err: syscall.ECONNREFUSED,
		},
		"cannot resolve":      &net.OpError{Op: "dial", Err: &net.DNSError{IsNotFound: true}},
		"firewall":            &net.OpError{Op: "dial", Err: syscall.EHOSTUNREACH},
		"limit of open files": &net.OpError{Op: "dial", Err: syscall.EMFILE},
		"NO_PROXY":            &net.OpError{Op: "proxyconnect", Err: syscall.ECONNREFUSED},
		"another cluster":     client.ErrWrongCluster,
	} {
		if got := Message(Failed(t.Context(), "http://a:1", "list", cause)); !strings.Contains(got, want) {
			t.Errorf("%q lacks %q", got, want)
		}
	}
}
