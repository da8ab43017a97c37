// Logs each line of stdin with OpenTelemetry's SDK, which takes its settings from variables.
const { OTLPLogExporter } = require("@opentelemetry/exporter-logs-otlp-http");
const { BatchLogRecordProcessor, LoggerProvider } = require("@opentelemetry/sdk-logs");

const processor = new BatchLogRecordProcessor({ exporter: new OTLPLogExporter() });
const log = new LoggerProvider({ processors: [processor] }).getLogger("shop.cart");

require("node:readline").createInterface({ input: process.stdin }).on("line", (body) => {
  const isError = body.includes(" ERROR ");
  // The exporter writes 1e21 as an integer, which OTLP does not allow.
  log.emit({ body, severityNumber: isError ? 17 : 9, attributes: { amount: isError ? 1e21 : 1 } });
});
