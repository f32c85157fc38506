package loop

import (
	"os"
	"sync"
	"syscall"
)

const (
	fileBytes  = 512 << 20
	blockBytes = 4096
)

// queue hands frames to one goroutine, which takes all that have accumulated.
type queue struct {
	mu     sync.Mutex
	filled sync.Cond
	frames [][]byte
	end    int64 // bytes ever added
}

func newQueue() *queue {
	q := &queue{}
	q.filled.L = &q.mu
	return q
}

func (q *queue) add(frame []byte) (end int64) {
	q.mu.Lock()
	q.frames = append(q.frames, frame)
	q.end += int64(len(frame))
	end = q.end
	q.mu.Unlock()
	q.filled.Signal()
	return end
}

func (q *queue) take() (frames [][]byte, end int64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.frames) == 0 {
		q.filled.Wait()
	}
	frames, q.frames = q.frames, nil
	return frames, q.end
}

// log is a node's file, which is overwritten in a circle.
type log struct {
	file   *os.File
	buffer []byte // aligned for direct I/O
	offset int64
}

// createLog fills the file with zeros, so that later writes change no file system metadata.
func createLog(path string) (*log, error) {
	buffer, err := syscall.Mmap(-1, 0, maxPayloadBytes+blockBytes, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_ANON|syscall.MAP_PRIVATE)
	if err != nil {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|syscall.O_DIRECT|syscall.O_DSYNC, 0o600)
	for offset := int64(0); err == nil && offset < fileBytes; offset += maxPayloadBytes {
		_, err = file.WriteAt(buffer[:maxPayloadBytes], offset)
	}
	return &log{file: file, buffer: buffer}, err
}

// run writes the queue's frames, and reports how many bytes are durable.
func (l *log) run(q *queue, synced func(end int64) error) error {
	for {
		frames, end := q.take()
		for len(frames) > 0 {
			n := 0
			for len(frames) > 0 && n+len(frames[0]) <= len(l.buffer) {
				n += copy(l.buffer[n:], frames[0])
				frames = frames[1:]
			}
			n = (n + blockBytes - 1) &^ (blockBytes - 1)
			if l.offset+int64(n) > fileBytes {
				l.offset = 0
			}
			if _, err := l.file.WriteAt(l.buffer[:n], l.offset); err != nil {
				return err
			}
			l.offset += int64(n)
		}
		if err := synced(end); err != nil {
			return err
		}
	}
}
