package terminal

import (
	"context"
	"fmt"
	"io"
	"sync"
	"time"
)

const (
	// progressInterval is the refresh interval of the progress line.
	progressInterval = 500 * time.Millisecond
	// ClearLine erases the progress line.
	ClearLine = "\r\x1b[K"
)

// ShowProgress displays text periodically until stop is called. It does nothing if w is not a
// terminal.
func ShowProgress(w io.Writer, text func() string) (stop func()) {
	if !Is(w) {
		return func() {}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var printer sync.WaitGroup
	printer.Go(func() {
		tick := time.NewTicker(progressInterval)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				fmt.Fprint(w, ClearLine, Escape(text()))
			case <-ctx.Done():
				fmt.Fprint(w, ClearLine)
				return
			}
		}
	})
	return func() {
		cancel()
		printer.Wait()
	}
}
