package terminal

import (
	"io"
	"os"
)

// OnUnread calls f when the read end of the pipe w is closed, which an idle writer would not
// otherwise notice. It does nothing if w is not a pipe.
func OnUnread(w io.Writer, f func()) {
	file, ok := w.(*os.File)
	if !ok {
		return
	}
	if info, err := file.Stat(); err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		return
	}
	go func() {
		if awaitUnread(file.Fd()) == nil {
			f()
		}
	}()
}
