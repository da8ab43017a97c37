import java.time.Duration;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Java's transactional producer, with the arguments and commands of transact.py. */
public class Transact {
  public static void main(String[] arguments) {
    var name = arguments[0];
    var partitions = Integer.parseInt(arguments[2]);
    Map<String, Object> settings = Map.of(
        "bootstrap.servers", arguments[1],
        "transactional.id", name,
        "transaction.timeout.ms", 600_000,
        "metadata.max.age.ms", 300,
        "max.block.ms", 600_000);
    KafkaProducer<String, String> producer = null;
    for (var input = new Scanner(System.in); input.hasNextLine();) {
      var command = input.nextLine();
      try {
        switch (command) {
          case "init" -> {
            if (producer != null) producer.close(Duration.ZERO);
            producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
            producer.initTransactions();
          }
          case "begin" -> producer.beginTransaction();
          case "commit" -> producer.commitTransaction();
          case "abort" -> producer.abortTransaction();
          default -> {
            for (int partition = 0; partition < partitions; partition++) {
              producer.send(new ProducerRecord<>(name, partition, null, command));
            }
          }
        }
        System.out.println("ok");
      } catch (RuntimeException error) {
        System.out.println(error.toString().replace('\n', ' '));
      }
    }
  }
}
