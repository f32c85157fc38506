//go:build !unix

package inlinehttp

import (
	"net"
	"syscall"
)

func findSocket(net.Conn) syscall.RawConn { return nil }

func isQuiet(syscall.RawConn) bool { return false }
