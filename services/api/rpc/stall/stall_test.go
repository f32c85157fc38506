package stall

import (
	"errors"
	"net"
	"os"
	"testing"
	"testing/synctest"
)

func TestStalledPeersTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		defer far.Close()
		if _, err := (timeoutConn{near, nil}).Write(make([]byte, 1<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("without a reader, the write returned %v", err)
		}
	})
}
