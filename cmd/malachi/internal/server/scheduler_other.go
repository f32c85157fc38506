//go:build !linux

package server

import (
	"errors"
	"time"
)

func setTimerSlack(time.Duration) error { return errors.ErrUnsupported }
