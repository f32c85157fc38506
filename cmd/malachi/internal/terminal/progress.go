package terminal

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// progressInterval is the refresh interval of the progress line.
	progressInterval = 500 * time.Millisecond
	// ClearLine erases the progress line.
	ClearLine = "\r\x1b[K"
)

// ShowProgress displays text periodically until stop is called. It does nothing if w is not a
// terminal, and is silent while the process is a background job.
func ShowProgress(w io.Writer, text func() string) (stop func()) {
	if !Is(w) {
		return func() {}
	}
	draw := func(line string) {
		if !isBackgroundJob(w) {
			fmt.Fprint(w, ClearLine, line)
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var printer sync.WaitGroup
	printer.Go(func() {
		tick := time.NewTicker(progressInterval)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				draw(Escape(text()))
			case <-ctx.Done():
				draw("")
				return
			}
		}
	})
	return func() {
		cancel()
		printer.Wait()
	}
}

// isBackgroundJob reports whether w is this process's terminal, and another job has it.
func isBackgroundJob(w io.Writer) bool {
	file, ok := w.(*os.File)
	if !ok {
		return false
	}
	foreground, err := unix.IoctlGetInt(int(file.Fd()), unix.TIOCGPGRP)
	return err == nil && foreground != unix.Getpgrp()
}
