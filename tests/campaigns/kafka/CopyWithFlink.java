// `CopyWithFlink NODES NAMING FOLDER [CHECKPOINT]`: copies `words` to `copies` exactly once.
// Its Kafka clients take their settings from `client.properties`.
// The subtask that reads the word "stall" hangs between the next checkpoint and its commit.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Properties;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

public class CopyWithFlink {
    public static void main(String[] arguments) throws Exception {
        var servers = arguments[0];
        var security = new Properties();
        security.load(Files.newBufferedReader(Path.of("client.properties")));
        var source = KafkaSource.<String>builder()
            .setBootstrapServers(servers)
            .setProperties(security)
            .setTopics("words")
            .setGroupId("copier")
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        var serializer = KafkaRecordSerializationSchema.<String>builder()
            .setTopic("copies")
            .setValueSerializationSchema(new SimpleStringSchema())
            .build();
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(servers)
            .setKafkaProducerConfig(security)
            .setRecordSerializer(serializer)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("copier")
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1]))
            .build();

        var job = StreamExecutionEnvironment.createLocalEnvironment(2, settings(arguments));
        var words = job.fromSource(source, WatermarkStrategy.noWatermarks(), "words");
        words.map(new Stall()); // declared first, so it learns of a checkpoint before the sink
        words.sinkTo(sink);
        job.execute();
    }

    static Configuration settings(String[] arguments) {
        var settings = new Configuration();
        settings.setString("jobmanager.bind-host", "127.0.0.1");
        settings.setString("taskmanager.bind-host", "127.0.0.1");
        settings.setString("taskmanager.host", "127.0.0.1");
        settings.setString("rest.bind-address", "127.0.0.1");
        settings.setString("restart-strategy.type", "none");
        settings.setString("execution.checkpointing.interval", "1s");
        settings.setString("execution.checkpointing.min-pause", "1s");
        settings.setString("execution.checkpointing.num-retained", "10");
        settings.setString("execution.checkpointing.dir", arguments[2]);
        if (arguments.length > 3) {
            settings.setString("execution.state-recovery.path", arguments[3]);
        }
        return settings;
    }

    /** Blocks its task once a checkpoint covers "stall", and creates the file `stalled-NUMBER`. */
    public static class Stall
        implements MapFunction<String, String>, CheckpointedFunction, CheckpointListener {

        private boolean isRequested;
        private long firstCheckpoint = Long.MAX_VALUE;

        @Override
        public String map(String word) {
            isRequested |= word.equals("stall");
            return word;
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {}

        @Override
        public void snapshotState(FunctionSnapshotContext context) {
            if (isRequested) {
                firstCheckpoint = Math.min(firstCheckpoint, context.getCheckpointId());
            }
        }

        @Override
        public void notifyCheckpointComplete(long checkpoint) throws Exception {
            if (checkpoint >= firstCheckpoint) {
                Files.createFile(Path.of("stalled-" + checkpoint));
                Thread.sleep(Long.MAX_VALUE);
            }
        }
    }
}
