package source

import (
	"encoding/binary"
	"hash/crc32"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/storage/batch"
)

func TestPropertiesAreReadAsJavaWritesThem(t *testing.T) {
	for _, text := range []string{
		"\ufeff# c\r\na.b = x\\\r\n  y\r\n", "a.b:\\u0078y", "! c\\\na.b xy", "\xff\xfea\x00.\x00b\x00=\x00x\x00y\x00",
	} {
		if all, err := parseProperties([]byte(text)); err != nil || len(all) != 1 || all["a.b"] != "xy" {
			t.Errorf("%q: got %v, %v; want only a.b=xy", text, all, err)
		}
	}
}

func TestPropertyValuesAreTakenLiterally(t *testing.T) {
	all, err := parseProperties([]byte("# caf\xe9\na.b=${HOME}${\nsasl.password = p\\u\\\r\nc.d=é\\"))
	want := map[string]string{"a.b": "${HOME}${", "sasl.password": `p\u\`, "c.d": "é"}
	if err != nil || !maps.Equal(all, want) {
		t.Errorf("got %q, %v; want %q", all, err, want)
	}
}

func TestUnreadablePropertiesAreRefused(t *testing.T) {
	for text, want := range map[string]string{
		"a.b=hunter2\xe9":               "save the file as UTF-8",
		`a.b=hunter2\ud83d\ude00`:       "above U+FFFF",
		"a\x00=\x00hunter2":             "not UTF-8 text",
		"a.b=c\nd.e=C:\\users\\hunter2": "line 2: ",
		"a.b=c\n=hunter2":               "line 2: ",
	} {
		_, err := parseProperties([]byte(text))
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%q: got %v, want the text %q and no value", text, err, want)
		}
	}
}

func TestSettingErrorsQuoteNoSecret(t *testing.T) {
	const head = "bootstrap.servers=a:1\nsecurity.protocol=SASL_SSL\nsasl.mechanism=PLAIN\n" +
		"sasl.jaas.config=PlainLoginModule required username='u' password=\"hunter2"
	for tail, want := range map[string]string{
		"": "sasl.jaas.config", "\";\nssl.crl.location=x": "ssl.crl.location", "\";\nssl.ca.pem=hunter2": "keytool",
	} {
		_, err := ParseSettings([]byte(head+tail), os.ReadFile)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%q: got %v, want the text %q and not the text %q", tail, err, want, "hunter2")
		}
	}
}

func appendBatch(dst []byte, offset int64, attributes int16, millis int64) []byte {
	body := append(kbin.AppendVarintBytes([]byte{0, 0, 0}, make([]byte, 4)), 1, 0) // a tombstone or an abort
	b := (&kmsg.RecordBatch{
		FirstOffset: offset, Magic: 2, Attributes: attributes, FirstTimestamp: millis, ProducerID: 7, NumRecords: 1,
		Records: kbin.AppendVarintBytes(nil, body),
	}).AppendTo(nil)
	binary.BigEndian.PutUint32(b[offLength:], uint32(len(b)-lengthEnd))
	binary.BigEndian.PutUint32(b[offMagic+1:], crc32.Checksum(b[offAttributes:], castagnoli))
	return append(dst, b...)
}

func TestConversionKeepsCommittedRecordsAtTheirOffsets(t *testing.T) {
	const far = 3 * batch.MaxSpan
	page := Page{aborted: []kmsg.FetchResponseTopicPartitionAbortedTransaction{{ProducerID: 7}}}
	page.batches = appendBatch(appendBatch(nil, 0, flagTransactional, 1), 1, flagTransactional|flagControl, 1)
	page.batches = appendBatch(appendBatch(page.batches, 2, flagTransactional, 1), 3, 0, 1)
	page.batches[len(page.batches)-1]++
	page.batches = appendBatch(page.batches, far, 0, 1)
	if c := NewConverters().Convert(&page, 0, copier.Step{Check: copier.NoMark},
		0); c.Refusal == nil || c.Fetched.End != 3 {
		t.Errorf("the corrupt batch is not refused: %+v", c.Fetched)
	}
	var offsets []int64
	var end int64
	for _, b := range NewConverters().Convert(&page, 0, copier.Step{Check: copier.NoMark, Skips: []int64{3}},
		0).Batches {
		h, err := batch.CheckCopied(b.Data, 0)
		if err != nil || int64(h.Base) != end {
			t.Fatalf("batch at %d, want %d: %v", h.Base, end, err)
		}
		end = int64(h.End())
		var d batch.Decoder
		_, _ = d.Open(b.Data) // it has been checked
		for r := new(batch.Record); d.Next(r) && r.Tombstone; {
			offsets = append(offsets, int64(d.Offset()))
		}
	}
	if !slices.Equal(offsets, []int64{2, far}) || end != far+1 {
		t.Errorf("offsets %v, end %d", offsets, end)
	}
}
